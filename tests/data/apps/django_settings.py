ALLOWED_HOSTS = [".smart-app.localhost"]  # your base domain, and each custom domain
ALLOWED_HOSTS += ["localhost", "127.0.0.1"]  # for the health check
SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")
SECURE_SSL_REDIRECT = SESSION_COOKIE_SECURE = CSRF_COOKIE_SECURE = True
MIDDLEWARE = [
    "django_app.client_address",  # first, so that other middleware sees the client's address
    "django.middleware.security.SecurityMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
]

# ---- what the check needs ----
SECRET_KEY = "the same at each host"
ROOT_URLCONF = "django_app"
