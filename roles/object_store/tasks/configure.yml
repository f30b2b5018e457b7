- name: Create the object store's user
  ansible.builtin.user:
    name: "{{ object_store_user }}"
    system: true
    home: "{{ object_store_data_dir }}"
    create_home: false
    shell: /usr/sbin/nologin

- name: Create the data directory and write the object store's credentials
  neon_files:
    files:
      - {path: "{{ object_store_data_dir }}", owner: "{{ object_store_user }}", mode: "0700"}
      - path: /etc/object_store.json
        content: "{{ lookup('ansible.builtin.template', 'object_store.json.j2') }}"
        owner: "{{ object_store_user }}"
        mode: "0600"
      - path: /etc/seaweedfs/inner.pem
        content: "{{ object_store_secret_key | neon_store_certificate }}"
        owner: "{{ object_store_user }}"
        mode: "0600"
      - path: /etc/seaweedfs/security.toml # the store looks for it there
        content: "{{ object_store_secret_key | neon_store_security('/etc/seaweedfs/inner.pem') }}"
        owner: "{{ object_store_user }}"
        mode: "0600"
