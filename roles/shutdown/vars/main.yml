__shutdown_program: /usr/local/sbin/neon-shutdown
# A stopping compute writes WAL and may read pages, and the safekeepers and pageservers need the bucket and the broker for that.
__shutdown_storage_units: >-
  {{ groups | neon_units(hostvars, cluster_machine.instances) | select('match', 'safekeeper@|pageserver@|object_store|storage_broker') }}
__shutdown_other_computes: "{{ groups.computes | default([]) | reject('in', cluster_machine.instances) if __shutdown_storage_units else [] }}"
