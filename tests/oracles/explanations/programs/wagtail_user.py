"""An editor of a Wagtail site creates, edits, publishes, searches and deletes pages, and visitors read them."""

from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client
from wagtail.models import Page, Site

REPORTS = ("locked", "workflow", "site-history", "aging-pages", "page-types-usage")
LISTS = ("", "images/", "documents/", "users/", "groups/", "sites/", "collections/", "redirects/", "account/")

editor, visitor = Client(), Client()


def get(client, path, status=200):
    assert (found := client.get(path).status_code) == status, (path, found)


def post(path, **form):
    assert (found := editor.post(f"/admin/pages/{path}/", form).status_code) == 302, (path, found)


User.objects.create_superuser("editor", "editor@example.com", "secret")
assert editor.post("/admin/login/", {"username": "editor", "password": "secret"}).status_code == 302
home = Site.objects.get().root_page
for number in range(8):
    slug = f"bread-{number}"
    get(editor, f"/admin/pages/add/home/homepage/{home.id}/")
    post(f"add/home/homepage/{home.id}", title=f"Rye bread {number}", slug=slug)
    page = Page.objects.get(slug=slug).id
    get(editor, f"/admin/pages/{page}/edit/")
    post(f"{page}/edit", title=f"Sour rye bread {number}", slug=slug, **{"action-publish": "1"})
    get(editor, f"/admin/pages/{page}/history/")
    for path in 3 * (f"/{slug}/", "/", "/search/?query=rye+bread"):
        get(visitor, path)
    get(visitor, "/missing/", 404)
post(f"{page}/copy", new_title="A copy", new_slug="copy", new_parent_page=home.id)
post(f"{page}/edit", title="Renamed", slug="renamed", **{"action-publish": "1"})
post(f"{page}/edit", title="For review", slug="renamed", **{"action-submit": "1"})
for path in (*LISTS, f"pages/{home.id}/", "pages/search/?q=sour", *(f"reports/{name}/" for name in REPORTS)):
    get(editor, f"/admin/{path}")
post(f"{page - 1}/unpublish")
post(f"{page - 2}/delete")
for command in ("publish_scheduled", "update_index", "clearsessions"):
    call_command(command)
