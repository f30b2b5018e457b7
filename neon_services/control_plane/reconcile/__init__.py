"""Brings the nodes to the desired state: plans, rebalancing, removal and disaster recovery."""
