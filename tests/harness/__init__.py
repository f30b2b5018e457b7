"""What runs the tests: the shards and the gate, other servers and platforms, seeds, ports and waiting."""
