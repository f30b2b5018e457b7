"""What keeps endpoints from moving does not keep their host from rebooting. tests/integration/api has the move itself."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from module_utils.neon_endpoint_moves import move_endpoints
from module_utils.neon_http import Api


@pytest.mark.parametrize(
    ("names", "status", "drained", "warning"),
    [
        ("a", 200, False, None),
        ("ab", 400, False, "was not drained"),
        ("ab", 409, False, "was not drained"),
        ("ab", 200, True, "do the others have room?"),
    ],
)
def test_endpoints_that_cannot_move(names, status, drained, warning):
    class Everything(BaseHTTPRequestHandler):
        """The control plane and the agents."""

        def do_GET(self):
            answers = {
                "/control/v1/compute_host": [{"id": name, "url": url} for name in names],
                "/control/v1/project": [{"compute_hosts": ["a"]}],
                "/v1/endpoint": {"endpoints": [{"endpoint_id": "ep-1", "state": "active"}]},
            }
            self.answer(200, answers[self.path])

        def do_PUT(self):
            asked.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.answer(status, {"msg": "no"})

        def answer(self, status, body):
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

    asked, warnings = [], []
    with ThreadingHTTPServer(("127.0.0.1", 0), Everything) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            assert move_endpoints(Api(url), "a", {}, warnings.append, patience_s=0) == drained
        finally:
            server.shutdown()
    assert asked == [{"scheduling": "PauseForRestart"}] * (len(names) - 1)
    assert [warning in said for said in warnings] == [True] * (len(names) - 1)
