"""What a user of Airflow 2 does on the command line, in the web interface, and by its REST API."""

from airflow.cli.cli_parser import get_parser
from airflow.www.app import create_app

COMMANDS = (
    "variables set shops 4",
    "variables list",
    "pools set reports 2 small",
    "pools list",
    "dags list",
    "dags list-runs -d sales",
    "dags list-jobs",
    "dags pause reminders",
    "dags unpause reminders",
    "tasks states-for-dag-run sales 2026-01-01",
)
RUN = "scheduled__2026-01-01T00:00:00%2B00:00"
PAGES = (
    "/home",
    "/dags/sales/grid",
    "/object/grid_data?dag_id=sales",
    "/object/graph_data?dag_id=sales",
    "/object/calendar_data?dag_id=sales",
    "/object/datasets_summary",
    "/object/next_run_datasets/report",
    "/object/historical_metrics_data?start_date=2026-01-01T00:00:00Z&end_date=2026-01-03T00:00:00Z",
    "/health",
    *(f"/{view}/list/" for view in ("dagrun", "taskinstance", "xcom", "job", "log", "variable", "pool", "connection")),
    *(f"/api/v1/{path}" for path in ("dags", "dags/sales/dagRuns", "pools", "eventLogs", "datasets/events", "importErrors")),
    f"/api/v1/dags/sales/dagRuns/{RUN}/taskInstances",
    f"/api/v1/dags/sales/dagRuns/{RUN}/taskInstances/total/xcomEntries",
)

application = create_app(config={"WTF_CSRF_ENABLED": False})
for command in COMMANDS:
    arguments = get_parser().parse_args(command.split())
    arguments.func(arguments)
with application.app_context():
    users = application.appbuilder.sm
    users.add_user("admin", "A", "B", "admin@example.com", users.find_role("Admin"), "admin")
client = application.test_client()
assert client.post("/login/", data={"username": "admin", "password": "admin"}).status_code == 302
for page in 2 * PAGES:
    assert (status := client.get(page).status_code) == 200, (page, status)
for page in ("/dag_stats", "/task_stats", "/last_dagruns", "/blocked"):
    assert (status := client.post(page, data={"dag_ids": ["sales", "reminders"]}).status_code) == 200, (page, status)
