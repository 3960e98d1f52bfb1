"""Configures Django on import, like a new project with REST framework."""

import tempfile

import django
from django.conf import settings

_directory = tempfile.TemporaryDirectory()
settings.configure(
    ALLOWED_HOSTS=["*"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{_directory.name}/db"}},
    INSTALLED_APPS=[
        *(f"django.contrib.{app}" for app in ("admin", "auth", "contenttypes", "sessions")),
        "rest_framework.authtoken",
    ],
    LOGGING_CONFIG=None,
    PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
    ROOT_URLCONF="tests.django_site",
    SECRET_KEY="for tests only",
)
django.setup()
