# The key goes from the command into the file, and nowhere else.
- name: Create an API key for Ansible, once
  ansible.builtin.shell:
    cmd: >-
      umask 077 && /usr/local/sbin/neon-api-key --name 'ansible on {{ inventory_hostname }}' > {{ projects_api_key_file }}.new &&
      sync {{ projects_api_key_file }}.new && mv {{ projects_api_key_file }}.new {{ projects_api_key_file }}
    creates: "{{ projects_api_key_file }}"
  when: projects_api_key_file not in __cluster_seen.configured | default([])
