# Also with --tags: services must know where to listen.
- name: Install WireGuard and its userspace fallback
  ansible.builtin.apt:
    name: [wireguard-tools, wireguard-go]
    install_recommends: false
    update_cache: true
    cache_valid_time: 3600
    lock_timeout: 300
  when:
    - __mesh_here | length > 0 and not ansible_check_mode
    - __cluster_seen.packages | default([]) is not superset(['wireguard-tools', 'wireguard-go'])
  tags: [always]

- name: Join the mesh
  neon_mesh:
    address: "{{ __mesh_here.address }}"
    port: "{{ __mesh_here.port }}"
    mtu: "{{ mesh_mtu }}"
    peers: "{{ __mesh_here.peers }}"
  register: mesh_found
  when: __mesh_here | length > 0
  tags: [always]

- name: Add new hosts as mesh peers
  neon_mesh:
    address: "{{ __mesh_here.address }}"
    port: "{{ __mesh_here.port }}"
    mtu: "{{ mesh_mtu }}"
    peers: "{{ __mesh_here.peers }}"
  when: __mesh_here | length > 0 and __mesh_unknown | length > 0
  tags: [always]
