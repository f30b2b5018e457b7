"""Neon's MCP server, started as the guide for coding agents says, over standard input and output."""

import contextlib
import json
import os
import re
import select
import signal
import subprocess

import pytest

from tests.clients import INSTALLED
from tests.harness.manual import REPOSITORY, documented
from tests.support.masking_support import copy

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

_GUIDE = (REPOSITORY / "docs/guides/mcp.md").read_text()
_SERVER = json.loads(re.search(r"(?s)```json\n(.*?)```", _GUIDE)[1])["mcpServers"]["neon"]
_UUID = r"[0-9a-f]{8}-[0-9a-f-]{27}"


class Agent:
    def __init__(self, process, project_id):
        self._process, self._project_id = process, project_id
        client = {"protocolVersion": "2025-03-26", "capabilities": {}, "clientInfo": {"name": "test", "version": "1"}}
        self._ask("initialize", client)

    def _ask(self, method, params):
        print(json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": params}), file=self._process.stdin, flush=True)
        assert select.select([self._process.stdout], [], [], 120)[0], f"no answer to {params}"
        answer = json.loads(self._process.stdout.readline())
        assert "result" in answer, (params, answer)
        return answer["result"]

    def __call__(self, tool, *, refused=False, **params):
        result = self._ask("tools/call", {"name": tool, "arguments": {"params": {"projectId": self._project_id} | params}})
        text = "\n".join(part["text"] for part in result["content"])
        assert result.get("isError", False) == refused, f"{tool}: {text}"
        return text


@contextlib.contextmanager
def agent_with(key, shell, project):
    command = [_SERVER["command"], *(key if word == "KEY" else word for word in _SERVER["args"])]
    options = {"cwd": INSTALLED / "mcp", "env": _SERVER["env"] | shell.environment, "text": True, "start_new_session": True}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **options) as process:
        try:
            yield Agent(process, project.id)
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def use_branch(agent, branch_id):
    branch = {"branchId": branch_id}
    agent("run_sql", sql="create extension pg_stat_statements", **branch)
    agent("run_sql_transaction", sqlStatements=["create table orders (id int)", "insert into orders values (4711)"], **branch)
    assert "4711" in agent("run_sql", sql="table orders", **branch)
    assert "Seq Scan" in agent("explain_sql_statement", sql="select * from orders", **branch)
    assert "integer" in agent("describe_table_schema", tableName="orders", **branch)
    assert "orders" in agent("get_database_tables", **branch)
    assert "orders" in agent("describe_branch", **branch)
    assert "slow_queries" in agent("list_slow_queries", **branch)
    for tool in ("get_connection_string", "list_branch_computes"):
        assert "ep-" in agent(tool, **branch)


def test_with_a_key_for_the_project(project, shell):
    key = project.api("POST", "/api_keys", {"key_name": "agent", "project_id": project.id})["key"]
    with agent_with(key, shell, project) as agent:
        assert project.id in agent("list_projects") and "main" in agent("describe_project")
        use_branch(agent, project.main)
        prepared = agent("prepare_database_migration", migrationSql="alter table orders add note text")
        assert project.sql("table orders") == [(4711,)]
        agent("complete_database_migration", migrationId=re.search(_UUID, prepared)[0])
        assert project.sql("table orders") == [(4711, None)] and list(project.branches()) == ["main"]
        assert "Seq Scan" in agent("prepare_query_tuning", sql="select * from orders where id = 1", databaseName="neondb")
        agent("create_branch", branchName="dev")
        agent("reset_from_parent", branchIdOrName="dev")
        agent("delete_branch", branchId=project.branches()["dev"]["id"])
        assert "dev" not in project.branches()
        agent("provision_neon_auth", refused=True)


def test_with_the_narrow_key_of_the_guide(project, shell):
    other = project.make_branch("other")
    project.protect()
    own = copy(project, name="agent")
    names = {"PROJECT": project.id, "BRANCH": own}
    key = json.loads(shell.run(documented("""neonctl api /api_keys -X POST -d '{"key_name": "agent",""", names)))["key"]
    with agent_with(key, shell, project) as agent:
        use_branch(agent, own)
        for branch in ({"branchId": project.main}, {"branchId": other}):
            agent("run_sql", sql="select 1", refused=True, **branch)
            agent("get_connection_string", refused=True, **branch)
        agent("delete_branch", branchId=other, refused=True)
        agent("delete_project", refused=True)
        prepared = agent("prepare_database_migration", migrationSql="alter table orders add note text")
        agent("complete_database_migration", migrationId=re.search(_UUID, prepared)[0])
        assert "note" in agent("run_sql", sql="table orders", branchId=own)
        assert "provide a branch ID" in agent("run_sql", sql="select 1", refused=True)
        agent("create_branch", branchName="attempt")
    assert project.branches()["attempt"]["parent_id"] == own and project.sql("select to_regclass('orders')") == [(None,)]
