"""Run on a control plane's host: use the console's API through the proxy at the given address, under the given name."""

import http.client
import json
import ssl
import sys
import time
from pathlib import Path

HEADERS = {"Host": sys.argv[2]}


def request(method, path, **headers):
    # tasks/project.yml verifies the certificate.
    connection = http.client.HTTPSConnection(sys.argv[1], context=ssl._create_unverified_context(), timeout=120)
    connection.request(method, path, headers=HEADERS | headers)
    answer = connection.getresponse()
    assert answer.status == 200, (path, answer.status, answer.read())
    return answer


def get(path):
    return json.load(request("GET", f"/api/v2{path}"))


def wait_for(path, condition):
    deadline = time.monotonic() + 120
    while not condition(answer := get(path)):
        assert time.monotonic() < deadline, (path, answer)
        time.sleep(0.5)


def main():
    assert b"app.js" in request("GET", "/").read()
    login = request("POST", "/api/v2/session", Authorization=f"Bearer {Path('/etc/neon/ansible-api.key').read_text().strip()}")
    HEADERS.update({"Cookie": login.headers["Set-Cookie"].partition(";")[0], "X-CSRF-Token": json.load(login)["csrf_token"]})
    project = next(f"/projects/{found['id']}" for found in get("/projects")["projects"] if found["name"] == "shop")
    branches = {branch["name"]: branch for branch in get(f"{project}/branches")["branches"]}
    assert branches["shared"]["masked"] and branches["shared"]["current_state"] == "ready", branches
    branch = f"{project}/branches/{branches['main']['id']}"
    endpoint = f"{project}/endpoints/{get(f'{branch}/endpoints')['endpoints'][0]['id']}"
    wait_for(branch, lambda answer: answer["branch"].get("logical_size") and answer["branch"]["compute_time_seconds"])
    wait_for(f"{endpoint}/logs", lambda answer: any("ready to accept connections" in line for line in answer["lines"]))
    has_memory = "memory" in Path("/sys/fs/cgroup/cgroup.controllers").read_text().split()  # the same on all lab hosts
    wait_for(
        f"{endpoint}/metrics",
        lambda answer: any(bool(one["memory_bytes"]) == has_memory and one["cpu_cores"] for one in answer["samples"]),
    )
    wait_for("/cluster", lambda answer: all(node["reachable"] and node["disk_free_bytes"] for node in answer["nodes"]))
    assert "guest" in {event["subject"] for event in get("/audit")["events"]}


if __name__ == "__main__":
    main()
