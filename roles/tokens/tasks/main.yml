# Also with --tags: a service that gets another unit must find its keys.
- name: Install keys and tokens
  neon_tokens:
    directory: "{{ cluster_token_dir }}"
    public_keys: "{{ cluster_token_secret | neon_public_keys(cluster_token_epoch) }}"
    private_files: "{{ cluster_token_secret | neon_token_files(cluster_token_epoch, cluster_machine.runs) }}"
    others: "{{ groups.all | map('extract', hostvars) | map(attribute='__cluster_seen.token_keys', default='') | select | list }}"
    open_keys: "{{ cluster_open_keys }}"
    user: "{{ cluster_user }}"
    groups: "{{ {'proxy.token': cluster_proxy_user} if 'proxies' in cluster_machine.runs else {} }}"
    asked: "{{ cluster_tokens }}"
  register: __tokens_state
  tags: [always]
