"""SQLAlchemy, as the package describes."""

import os
import sys
import threading
import time

import sqlalchemy

URI = os.environ["URI"].replace("postgresql:", "postgresql+psycopg:", 1)
engine = sqlalchemy.create_engine(URI, pool_pre_ping="pre_ping" in sys.argv)


def work() -> None:
    while True:
        outcome = "refused"
        try:
            with engine.begin() as session:
                session.exec_driver_sql(os.environ["INSERT"])
                outcome = "cut"
                session.exec_driver_sql(os.environ["INSERT"])
            outcome = "committed"
        except sqlalchemy.exc.DBAPIError as error:
            print("SQLAlchemy:", error, file=sys.stderr)
        os.write(1, f"{outcome}\n".encode())
        time.sleep(int(os.environ["PAUSE_MS"]) / 1000)


for _ in range(int(os.environ["WORKERS"])):
    threading.Thread(target=work).start()
