def client_address(get_response):
    """Set REMOTE_ADDR from X-Forwarded-For, which always contains a single address."""

    def middleware(request):
        request.META["REMOTE_ADDR"] = request.META["HTTP_X_FORWARDED_FOR"]
        return get_response(request)

    return middleware


# ---- what the check needs ----
import hashlib
import os

from django.core.wsgi import get_wsgi_application
from django.http import HttpResponseRedirect, JsonResponse
from django.middleware.csrf import get_token
from django.urls import path
from django.views.decorators.csrf import csrf_exempt

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "django_settings")
app = get_wsgi_application()


def where(request):
    return JsonResponse(
        {
            "client": request.META["REMOTE_ADDR"],
            "scheme": request.scheme,
            "host": request.get_host(),
            "url": request.build_absolute_uri("/where"),
        }
    )


def old(request):
    return HttpResponseRedirect(request.build_absolute_uri("/where"))


def form(request):
    if request.method == "GET":
        return JsonResponse({"token": get_token(request)})
    return JsonResponse({"method": request.method, "name": request.POST.get("name")})


@csrf_exempt
def upload(request):
    return JsonResponse({"sha256": hashlib.sha256(request.read()).hexdigest()})


def health(request):
    is_broken = os.path.exists(os.path.join(os.environ["FILES"], "broken"))
    return JsonResponse({}, status=500 if is_broken else 200)


urlpatterns = [
    path("healthz", health),
    path("where", where, name="where"),
    path("old", old),
    path("form", form),
    path("upload", upload),
]
