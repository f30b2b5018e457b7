"""Failover under partial faults: production control planes, proxies and witnesses on hosts whose links break."""
