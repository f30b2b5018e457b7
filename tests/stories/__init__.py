"""Days in the life of a cluster, on hosts of the lab, while clients commit: ``python -m tests.stories`` or ``make stories``.

Each story makes a cluster of its own, works on it as an operator would, with the playbooks alone, and removes it. Clients log
what they were told: at the end no acknowledged commit may be missing, and no client may have paused for too long.
"""
