__nodes_known: "{{ groups | neon_nodes(hostvars) }}"
__nodes_restored: "{{ (__nodes_recovery.json | default({})).branches | default([]) | selectattr('restored') }}"
# Control planes note every few seconds how far branches are committed: more than that may be lost.
__nodes_loss: >-
  {% if __nodes_branch.lost_bytes | default(0) %}lost up to LSN {{ __nodes_branch.lost_lsn }} at least:
  {{ __nodes_branch.lost_bytes | human_readable }} of WAL, committed by {{ '%Y-%m-%dT%H:%M:%SZ' | strftime(__nodes_branch.committed_at, utc=true) }}
  {%- else %}whatever was committed behind that is lost, but the bucket knows of nothing{% endif %}
__nodes_control_planes: "{{ groups.control_plane | default([]) }}"
__nodes_address: >-
  {{ cluster_local_address if inventory_hostname in __nodes_control_planes or not cluster_mesh
     else hostvars | neon_address((__nodes_control_planes | intersect(ansible_play_hosts) + __nodes_control_planes) | first) }}
