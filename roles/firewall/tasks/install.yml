- name: Install nftables
  ansible.builtin.apt:
    name: nftables
    install_recommends: false
    update_cache: true
    cache_valid_time: 3600
    lock_timeout: 300
  when:
    - not ansible_check_mode # a bare host may know no package yet, and then check mode could not go on
    - "'nftables' not in __cluster_seen.packages | default([])"
