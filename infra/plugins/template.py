"""A Smart Gateway plugin template. Copy it into `plugins.dir` and keep the hooks you need.

Enable it in an app's rules: `python = { file = "template.py", settings = { key = "sesame" } }`.
"""


def before_request(request):
    """Return None to let the request through, or a response to send instead of the app's."""
    if request.headers.get("x-key") != request.settings.get("key"):
        return request.answer(403, "The key is missing.\n")
    # The app gets these changes.
    del request.headers["x-key"]
    request.headers["x-client"] = request.client


def response(request, response):
    """Modify the response headers. The status and body cannot be changed."""
    response.headers["x-served"] = f"{request.method} {response.status}"


def error(request, response):
    """Customize an error page that the gateway generated."""
    response.headers["content-type"] = "text/plain; charset=utf-8"
    response.body = f"Sorry, this did not work: {response.reason}\n"
