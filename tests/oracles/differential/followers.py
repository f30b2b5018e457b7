"""A project follows the stock server through all that the script does to it. Its branches must equal that server."""

import contextlib

from tests.oracles.differential import contents
from tests.oracles.differential.branch import Branch
from tests.oracles.differential.copies import compare_logged
from tests.oracles.differential.difference import on_endpoint
from tests.oracles.differential.endpoint import Endpoint
from tests.oracles.differential.sessions import ROLE
from tests.support.control_plane_support import Whole
from tests.support.follow_support import Follows


class Follower:
    """Of the stock server that was compared last. It stands in for the ``Project`` of its endpoints."""

    def __init__(self, whole: Whole, cleanup: contextlib.ExitStack) -> None:
        self.whole, self._source, self._project = whole, None, None
        cleanup.callback(self._end)

    def call(self, method, path, body=None):
        return self._project.api(method, self._project.path + path, body)

    def compare(self, branch: Branch) -> int:
        """How many databases were compared. Raises Difference."""
        branch.stock.flush()
        endpoint = on_endpoint("follow", lambda: self._new_branch(branch.stock))
        try:
            compared = compare_logged(branch, endpoint, "follower")
            for name in compared:
                contents.run_amcheck(endpoint, branch.stock.programs, name, catalogs=False)
        finally:
            endpoint.sessions.close()
        on_endpoint("follow", endpoint.delete)
        return len(compared)

    def _new_branch(self, stock) -> Endpoint:
        if stock is not self._source:
            self._end()
            login = {"host": "127.0.0.1", "port": stock.port, "user": ROLE}
            made = self.whole.control.call("POST", "/projects/follow", {"name": "follower", "source": login})
            self._source, self._project = stock, Follows.existing(self.whole, made["project"]["id"])
        endpoint = Endpoint(self, self._project.wait_for().branch())
        endpoint.own_password = self.call("POST", f"/branches/{endpoint.branch_id}/roles/{ROLE}/reset_password")["role"][
            "password"
        ]
        return endpoint

    def _end(self) -> None:
        if self._project is not None:
            self._project.purge()
        self._source = self._project = None
