"""Serves the console's files below ``/console/``. They hold no data, so they need no login."""

import functools
import hashlib
from pathlib import Path

from aiohttp import web

STATIC = Path(__file__).with_name("static")
_TYPES = {".html": "text/html", ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
_HEADERS = {
    # With Trusted Types required and no policy allowed, the browser refuses to parse any string as HTML or script.
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
    "Cache-Control": "no-cache",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


@functools.cache
def _files() -> dict[str, bytes]:
    return {str(path.relative_to(STATIC)): path.read_bytes() for path in STATIC.rglob("*") if path.suffix in _TYPES}


async def _serve(request: web.Request) -> web.Response:
    name = request.match_info["name"] or "index.html"
    content = _files().get(name)
    if content is None:
        raise web.HTTPNotFound
    headers = _HEADERS | {"ETag": f'"{hashlib.sha256(content).hexdigest()[:24]}"'}
    if request.headers.get("If-None-Match") == headers["ETag"]:
        return web.Response(status=304, headers=headers)
    return web.Response(body=content, headers=headers, content_type=_TYPES[Path(name).suffix], charset="utf-8")


def console_routes() -> list[web.RouteDef]:
    """Return the console's routes.

    The files are read now, because an upgrade may remove this release's directory while the process runs.
    """
    _files()
    return [web.get("/console/{name:.*}", _serve)]
