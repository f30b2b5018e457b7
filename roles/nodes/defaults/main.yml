# In a run that is limited to other hosts this is evaluated for one of those, and asked from a host with a control plane.
nodes_control_plane: http://{{ __nodes_address }}:{{ control_plane_port | default(cluster_defaults.control_plane_port) }}
nodes_end_draining: false
nodes_removed_processes: []
