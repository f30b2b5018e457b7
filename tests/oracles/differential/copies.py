"""A masked branch whose rules keep every column must have the stock server's schema and rows."""

from tests.oracles.differential import contents
from tests.oracles.differential.branch import Branch
from tests.oracles.differential.difference import Both, on_endpoint
from tests.oracles.differential.endpoint import Endpoint, Project
from tests.support.masking_support import KEEP_THE_REST


def compare_copy(project: Project, branch: Branch) -> int:
    """How many databases were compared: not those that an open transaction has locked. Raises Difference."""
    body = {"branch_create": {"branch": {"parent_id": branch.endpoint.branch_id}}, "masking_rules": [KEEP_THE_REST]}
    branch_id = on_endpoint("copy", lambda: project.call("POST", "/branch_anonymized", body))["branch"]["id"]
    copy = Endpoint(project, branch_id)
    try:
        compared = compare_logged(branch, copy, "copy")
    finally:
        copy.sessions.close()
    on_endpoint("copy", copy.delete)
    return len(compared)


def compare_logged(branch: Branch, copy: Endpoint, what: str) -> list[str]:
    """The databases whose schemas and logged tables equal the stock server's. Raises Difference."""
    servers, compared = Both(branch.stock, copy), []
    for name in servers.map(what, contents.database_names).same(f"databases of the {what}"):
        found = contents.read_database(branch.stock, name, rows=False)
        if found.locked:
            continue
        # A new branch has empty unlogged tables, and a masked one refreshes materialized views.
        tables = [table for table, kind in found.relations.items() if kind[:2] == ("r", "p")]

        def read(server, name=name, tables=tables):
            return contents.dump_schema(server, branch.stock.programs, name), contents.read_rows(server.sessions, name, tables)

        servers.map(what, read).same(f"schema and rows of the {what}")
        compared.append(name)
    return compared
