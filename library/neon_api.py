#!/usr/bin/python
"""Send one request to a service of the cluster."""

from __future__ import annotations

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_http import Api, ApiError

DOCUMENTATION = r"""
module: neon_api
short_description: Send one request to a service of the cluster
description:
  - Like M(ansible.builtin.uri), which would show the token in its output.
options:
  url:
    description: URL of the request, including the path.
    type: str
    required: true
  method:
    description: HTTP method.
    type: str
    default: GET
  body:
    description: The request body, sent as JSON.
    type: dict
  token:
    description: Authentication token for the service.
    type: str
  accept:
    description: HTTP error statuses that do not fail the task. C(json) is then empty.
    type: list
    elements: int
    default: []
  timeout_s:
    description: Timeout of the request, in seconds.
    type: int
    default: 60
"""

EXAMPLES = r"""
- name: List the pageservers
  neon_services.cluster.neon_api:
    url: http://10.213.0.1:1234/control/v1/node
    token: "{{ cluster_operator_tokens.infra }}"
"""

RETURN = r"""
json:
  description: The response body.
  type: raw
  returned: success
refusal:
  description: The service's error message.
  type: str
  returned: when the status is one of C(accept)
code:
  description: The service's error code, such as C(NO_COMPUTE_CAPACITY). Empty when the status says all.
  type: str
  returned: when the request has failed or was refused
"""

ARGUMENTS = {
    "url": {"type": "str", "required": True},
    "method": {"type": "str", "default": "GET"},
    "body": {"type": "dict"},
    "token": {"type": "str", "no_log": True},
    "accept": {"type": "list", "elements": "int", "default": []},
    "timeout_s": {"type": "int", "default": 60},
}


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS)
    p = module.params
    try:
        answer = Api(p["url"], p["timeout_s"], p["token"]).call(p["method"], "", p["body"])
    except ApiError as error:
        if error.status not in p["accept"]:
            module.fail_json(msg=str(error), status=error.status, code=error.code)
        module.exit_json(changed=p["method"] != "GET", json={}, refusal=str(error), code=error.code)
    module.exit_json(changed=p["method"] != "GET", json=answer)


if __name__ == "__main__":
    main()
