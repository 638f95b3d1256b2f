"""The shop as a Django site under gunicorn: what `startproject` makes, and one view. Its orders are groups of Django's own."""

import os
import pty
import select
import subprocess
from pathlib import Path

from harness.shell import sh

from machines import Machine

SECRET = "s3cr3t %40 $HOME \"a\" 'b' \\n\nsecond line"
ENV_FILE = '\ufeff# Saved on Windows\r\nexport SECRET_KEY="s3cr3t %40 \\$HOME \\"a\\" \'b\' \\\\n\r\nsecond line"\r\n'
SERVE = """#!/bin/sh -e
"$DOS_APP/manage.py" migrate
exec gunicorn --pythonpath "$DOS_APP" --bind 127.0.0.1:3000 --access-logfile - config.wsgi
"""
SETTINGS = """
import os
SECRET_KEY = os.environ["SECRET_KEY"]
DEBUG = False
ALLOWED_HOSTS = ["*"]
DATABASES["default"]["NAME"] = "db"
VERSION = 1
"""
VIEW = """
from django.conf import settings
from django.contrib.auth.models import Group
from django.db import connection
from django.http import HttpResponse
from django.views.decorators.csrf import csrf_exempt

@csrf_exempt
def orders(request, name=""):
    if request.method == "POST":
        Group.objects.get_or_create(name=name)
        return HttpResponse(getattr(settings, "RESPONSE", name))
    if name:
        return HttpResponse(str(getattr(settings, name)))
    (integrity,) = connection.cursor().execute("PRAGMA integrity_check").fetchone()
    return HttpResponse(" ".join([integrity, *Group.objects.values_list("name", flat=True)]))

urlpatterns += [path("", orders), path("<name>", orders)]
"""
DESTRUCTIVE_MIGRATION = """
from django.db import migrations

class Migration(migrations.Migration):
    dependencies = [("auth", "0012_alter_user_first_name_max_length")]
    operations = [migrations.RunSQL("DELETE FROM auth_group")]
"""


def make(with_django: Machine) -> None:
    """Makes the folder `shop`, and `shop.env`."""
    with_django.sh("mkdir /mnt/shop; django-admin startproject config /mnt/shop")
    sh("mv share/shop shop; sed -i '1s/python$/python3/' shop/manage.py; install /dev/stdin shop/serve", SERVE)
    sh("cat >>shop/config/urls.py", VIEW)
    configure(SETTINGS)
    Path("shop.env").write_bytes(ENV_FILE.encode())


def configure(lines: str) -> None:
    sh("cat >>shop/config/settings.py", f"{lines}\n")


def converse(command: str, answers: list[tuple[str, str]]) -> str:
    """Runs a command at a terminal, and answers its prompts. Returns all that the terminal shows."""
    terminal, inner = pty.openpty()
    with subprocess.Popen(["setsid", "--ctty", "bash", "-c", command], stdin=inner, stdout=inner, stderr=inner) as it:
        shown = ""
        for prompt, answer in answers:
            before = len(shown)
            while prompt not in shown[before:]:
                assert select.select([terminal], [], [], 60)[0], shown
                shown += os.read(terminal, 4096).decode()
            os.write(terminal, f"{answer}\r".encode())
        assert it.wait(60) == 0, shown
    return shown + os.read(terminal, 4096).decode()
