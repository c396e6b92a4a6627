"""Reads the dashboard's pages and submits their forms without a browser."""

import html
import re

from tests.support.dashboard import Answer, Visitor
from tests.support.waiting import wait_until


def act(visitor: Visitor, path: str, do: str, *more: tuple[str, str]) -> tuple[Answer, Answer]:
    """Confirm the preview, as a browser does. Returns the preview, and the job's page after the job has ended."""
    preview = visitor.query(f"/{path}/preview", [("do", do), *more])
    assert preview.status == 200, preview.text
    fields = re.findall(r'<input type="hidden" name="([^"]+)" value="([^"]*)">', preview.text.partition("/act")[2])
    begun = visitor.post(f"/{path}/act", fields)
    assert begun.status == 303, begun.text
    wait_until(lambda: 'data-state="running"' not in visitor.get(begun.place).text)
    return preview, visitor.get(begun.place)


LIST = "/consumer-dead-letters"
REPLAYED = "SELECT id FROM zzol_inbox_dead_letter WHERE status = 'PENDING' ORDER BY id"


def words(page):
    return " ".join(html.unescape(re.sub("<[^>]+>", "", page.text)).split())


def fields(page, marker):
    """The hidden fields of the form whose tag contains ``marker``."""
    form = page.text.partition(marker)[2].partition("</form>")[0]
    return {name: html.unescape(value) for name, value in re.findall(r'"hidden" name="(\w+)" value="([^"]*)"', form)}


def search(visitor, path, text):
    """Search the payloads, and return the page with the results."""
    return visitor.get(visitor.post(path, {"payload": text}).place)


def listed(page):
    return [int(id) for id in re.findall(r'name="id" value="(\d+)"', page.text)]


def confirm(admin, path, preview):
    job = admin.post(f"{path}/act", fields(preview, '/act"'))
    assert job.status == 303
    wait_until(lambda: 'data-state="running"' not in admin.get(job.place).text)
    return admin.get(job.place)
