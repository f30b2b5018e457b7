"""Every panel of the Grafana dashboards draws a line, with a Prometheus that scrapes real services."""

import contextlib
import json
import subprocess

import psycopg
import pytest

from neon_services.local.services import http
from tests.harness.waiting import wait_until
from tests.support.api_support import ApiProject
from tests.support.cluster import free_port
from tests.support.control_plane_support import running_whole
from tests.support.dashboards import blank_panels

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]


@contextlib.contextmanager
def running(*command):
    with subprocess.Popen([*command, "--log.level=error"]) as process:
        try:
            yield
        finally:
            process.kill()


def test_every_panel_has_data(tmp_path):
    port, node_port = free_port(), free_port()
    with running_whole("dashboards") as whole:
        ports = {"safekeeper": [one.http_port for one in whole.safekeepers], "pageserver": [whole.ps_http_port]}
        targets = {job: [f"127.0.0.1:{number}" for number in numbers] for job, numbers in ports.items()}
        targets |= {process.name: [url.split("/")[2]] for process, url in whole.control._urls.items()}
        targets["node"] = [f"127.0.0.1:{node_port}"]
        jobs = [{"job_name": job, "static_configs": [{"targets": found}]} for job, found in targets.items()]
        rules = {"groups": [{"name": "test", "rules": [{"alert": "Always", "expr": "vector(1)"}]}]}
        intervals = {"scrape_interval": "2s", "evaluation_interval": "2s"}
        (tmp_path / "rules.yml").write_text(json.dumps(rules))
        (tmp_path / "config").write_text(json.dumps({"global": intervals, "rule_files": ["rules.yml"], "scrape_configs": jobs}))
        files = (f"--config.file={tmp_path / 'config'}", f"--storage.tsdb.path={tmp_path / 'data'}")
        collectors = ("--collector.disable-defaults", "--collector.filesystem", "--collector.meminfo", "--collector.cpu")
        with (
            running("prometheus", *files, f"--web.listen-address=127.0.0.1:{port}"),
            running("prometheus-node-exporter", *collectors, f"--web.listen-address=127.0.0.1:{node_port}"),
        ):
            project = ApiProject(whole, name="shop")
            project.sql("create table orders (id int)")
            replica = project.endpoint_uri(project.add_replica())
            with pytest.raises(psycopg.OperationalError, match="endpoint cannot be found"):
                project.query("select", uri=project.uri().replace(project.endpoint()["id"], "ep-none"))

            def all_are_drawn():
                project.sql("insert into orders select generate_series(1, 1000)")
                project.query("select count(*) from orders", uri=replica)
                blank = blank_panels(lambda path: http("GET", f"http://127.0.0.1:{port}{path}"), may_be_empty=False)
                print("blank:", blank)
                return not blank

            wait_until(all_are_drawn, "data in every panel", 120, interval=2)
