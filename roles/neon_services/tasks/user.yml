- name: Create the service user
  ansible.builtin.user:
    name: "{{ cluster_user }}"
    system: true
    home: /var/lib/neon
    shell: /usr/sbin/nologin

- name: Create the proxy's user
  ansible.builtin.user:
    name: "{{ cluster_proxy_user }}"
    system: true
    home: /nonexistent
    create_home: false
    shell: /usr/sbin/nologin
  when: "'proxies' in cluster_machine.runs and not __cluster_seen.has_user | default(false)"
