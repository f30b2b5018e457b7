"""Airflow and Wagtail as their users run them, on any Postgres."""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

import psycopg

from neon_services.local.processes import kill
from tests.clients import INSTALLED
from tests.harness.waiting import wait_until
from tests.support.cluster import descendants

PROGRAMS = Path(__file__).with_name("programs")
_VARIABLES = {"dbname": "PGDATABASE", "connect_timeout": "PGCONNECT_TIMEOUT"}


def libpq_environment(conninfo):
    parts = psycopg.conninfo.conninfo_to_dict(conninfo)
    return {_VARIABLES.get(name, f"PG{name.upper()}"): str(value) for name, value in parts.items()}


class Application:
    python = sys.executable

    def __init__(self, package, directory, conninfo):
        directory.mkdir(exist_ok=True)
        self.directory, self.conninfo = directory, conninfo
        self.environment = os.environ | libpq_environment(conninfo)
        self.environment |= {"PYTHONPATH": f"{INSTALLED / package}:{directory}", "DO_NOT_TRACK": "1", "TZ": "UTC"}

    def run(self, *arguments, check=True):
        """Run Python, and return what it has printed."""
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        done = subprocess.run([self.python, *arguments], cwd=self.directory, env=self.environment, timeout=1200, **output)
        assert done.returncode == 0 or not check, done.stdout[-4000:]
        return done.stdout


class Airflow(Application):
    python = INSTALLED / "airflow-python/env/bin/python"

    def __init__(self, major, directory, conninfo):
        super().__init__(f"airflow-{major}", directory, conninfo)
        settings = {
            "database__sql_alchemy_conn": "postgresql+psycopg2://",
            "core__executor": "LocalExecutor",
            "core__parallelism": "2",
            "core__dags_folder": str(PROGRAMS / "dags.py"),
            "core__load_examples": "false",
            "core__dags_are_paused_at_creation": "false",
            "scheduler__parsing_processes": "1",
            "usage_data_collection__enabled": "false",
        }
        self.environment |= {f"AIRFLOW__{name.upper()}": value for name, value in settings.items()}
        self.environment["AIRFLOW_HOME"] = str(directory)

    def migrate(self):
        return self.run("-m", "airflow", "db", "migrate")

    @contextlib.contextmanager
    def scheduling(self):
        command = [self.python, "-m", "airflow", "scheduler", "--skip-serve-logs"]
        with (self.directory / "scheduler.log").open("w") as log:
            scheduler = subprocess.Popen(command, env=self.environment, stdout=log, stderr=log)
        try:
            yield scheduler
        finally:
            workers = descendants(scheduler.pid)
            scheduler.kill()
            scheduler.wait()
            kill(workers)

    def work(self):
        """The scheduler runs all pipelines, and then a user looks at the results."""
        runs = "select state from dag_run where dag_id in ('sales', 'reminders', 'report')"
        with self.scheduling() as scheduler, psycopg.connect(self.conninfo, autocommit=True) as session:

            def are_done():
                states = [state for (state,) in session.execute(runs)]
                assert scheduler.poll() is None and "failed" not in states, f"see {self.directory}/scheduler.log"
                return len(states) >= 5 and set(states) == {"success"}

            wait_until(are_done, "Airflow's pipelines", 400, interval=2)
        self.run(PROGRAMS / "airflow_user.py")


class Wagtail(Application):
    def __init__(self, directory, conninfo):
        super().__init__("wagtail", directory, conninfo)
        self.run("-m", "wagtail.bin.wagtail", "start", "cms", ".")
        database = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": self.environment["PGDATABASE"]}}
        applications = "from .base import INSTALLED_APPS; INSTALLED_APPS += ['django.contrib.postgres']"
        (directory / "cms/settings/local.py").write_text(f"{applications}\nDATABASES = {database}")

    def migrate(self):
        return self.run("manage.py", "migrate")

    def work(self):
        self.run("manage.py", "shell", "--no-imports", "-c", f"import runpy; runpy.run_path('{PROGRAMS / 'wagtail_user.py'}')")
