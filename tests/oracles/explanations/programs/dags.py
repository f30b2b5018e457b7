"""Three small pipelines for Airflow 2, with XComs, a mapped task, a retry, and a dataset."""

from datetime import UTC, datetime, timedelta

from airflow.datasets import Dataset
from airflow.decorators import dag, task
from airflow.models import Variable

START = datetime(2026, 1, 1, tzinfo=UTC)
TWO_DAYS = {"schedule": "@daily", "start_date": START, "end_date": START + timedelta(days=1), "catchup": True}
SALES = Dataset("file:///sales")


@dag(**TWO_DAYS, tags=["shop"])
def sales():
    @task
    def extract():
        return [1, 2, int(Variable.get("shops", 3))]

    @task
    def price(amount):
        return 10 * amount

    @task(outlets=[SALES])
    def total(prices):
        return sum(prices)

    total(price.expand(amount=extract()))


@dag(**TWO_DAYS, tags=["shop", "mail"])
def reminders():
    @task(retries=1, retry_delay=timedelta(seconds=1))
    def send(ti=None):
        if ti.try_number == 1:
            raise ConnectionError("the first attempt always fails")

    send()


@dag(schedule=[SALES], start_date=START, max_active_runs=1)  # two first writers of a variable would collide
def report():
    @task
    def render():
        Variable.set("reported", "yes")

    render()


sales(), reminders(), report()
