"""Partial faults with real processes: three hosts, each with its own network namespace and disk, without Ansible."""
