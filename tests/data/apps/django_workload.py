"""The routes of tests/support/workload/app.py for Django, except WebSockets, which WSGI lacks.

The setting RELEASE is the response body, and FAULT says how the release is broken. Each worker
needs COLD_SECONDS for its first page.
"""

import functools
import itertools
import threading
import time

from django.conf import settings
from django.http import HttpResponse, StreamingHttpResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt


@functools.cache
def warm_up():
    time.sleep(settings.COLD_SECONDS)


def route(name, view):
    @csrf_exempt
    def faulty_view(request):
        is_page = name != "healthz"
        if settings.FAULT == "hang" or (settings.FAULT == "page_hang" and is_page):
            threading.Event().wait()
        if settings.FAULT == "errors" or (settings.FAULT == "page_errors" and is_page):
            return HttpResponse(status=500)
        if is_page:
            warm_up()
        return view(request)

    return path(name, faulty_view)


def reply(request):
    received = len(request.read())
    time.sleep(float(request.GET.get("seconds", 0)))
    return HttpResponse(settings.RELEASE, headers={"X-Received": received})


def events(request):
    def words():
        while True:
            yield b"data: word\n\n"
            time.sleep(0.25)

    return StreamingHttpResponse(words(), content_type="text/event-stream")


def download(request):
    return StreamingHttpResponse(itertools.repeat(bytes(64 * 1024), 1024))


urlpatterns = [
    route("", reply),
    route("healthz", reply),
    route("workload/reply", reply),
    route("workload/events", events),
    route("workload/download", download),
]
