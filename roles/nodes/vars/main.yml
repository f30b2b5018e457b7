__nodes_known: "{{ groups | neon_nodes(hostvars) }}"
__nodes_branches: "{{ (__nodes_recovery.json | default({})).branches | default([]) }}"
# Control planes note every few seconds how far branches are committed: more than that may be lost.
__nodes_loss: >-
  {{ __nodes_lost if __nodes_branch.lost_bytes | default(0)
     else 'the last commit position recorded in the bucket shows no later commit' if __nodes_branch.noted_lsn | default('')
     else 'any later commits are lost: the bucket has no record of how many' }}
__nodes_lost: >-
  lost up to LSN {{ __nodes_branch.noted_lsn }} at least: {{ __nodes_branch.lost_bytes | human_readable }} of WAL, committed by
  {{ '%Y-%m-%dT%H:%M:%SZ' | strftime(__nodes_branch.noted_at, utc=true) }}
__nodes_control_planes: "{{ groups.control_plane | default([]) }}"
__nodes_candidates: >-
  {{ cluster_topology.control_planes | selectattr('name', 'eq', inventory_hostname) | list
     + cluster_topology.control_planes | rejectattr('name', 'eq', inventory_hostname) | list }}
# Ansible evaluates delegate_to also for a task that it skips, and a cluster may have no control plane.
__nodes_asked: >-
  {{ (__nodes_statuses.results | default([]) | selectattr('json', 'defined') | map(attribute='item') | list
      + __nodes_candidates | default([]) + [{'name': inventory_hostname}]) | first }}
__nodes_address: >-
  {{ cluster_local_address if inventory_hostname in __nodes_control_planes or not cluster_mesh
     else hostvars | neon_address((__nodes_control_planes | intersect(ansible_play_hosts) + __nodes_control_planes) | first) }}
