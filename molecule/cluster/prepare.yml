# Before anything is deployed: hosts have faults of several kinds, and one message names them all and their repair.
- name: Spoil some hosts
  hosts: all
  gather_facts: false
  vars:
    spoiled:
      sk1: systemd-run --unit=intruder python3 -m http.server 5454
      sk2: mkdir -p /var/lib/neon && mount -t tmpfs -o size=10M tmpfs /var/lib/neon
      sk3: |
        printf '[Unit]\nAssertPathIsMountPoint=/srv/disk\n[Service]\nExecStart=/bin/true\n' > /etc/systemd/system/safekeeper@3.service
      ps1: mkdir -p /etc/ufw && echo ENABLED=yes > /etc/ufw/ufw.conf
      compute1: chmod -x /usr/bin/python3.11
  tasks:
    - name: Spoil it
      ansible.builtin.raw: "{{ spoiled[inventory_hostname] }}"
      when: inventory_hostname in spoiled
      changed_when: true

- name: Try to deploy the cluster
  hosts: localhost
  connection: local
  gather_facts: false
  vars:
    project: "{{ lookup('ansible.builtin.env', 'MOLECULE_PROJECT_DIRECTORY') }}"
    expected:
      - "sk1: port 5454 is in use by python3 (intruder.service). Stop that process"
      - "sk2: /var/lib/neon has only"
      - "sk3: the data of safekeeper@3.service are on a separate disk, and nothing is mounted at /srv/disk. Mount it"
      - "ps1: the firewall ufw is active"
      - "compute1: the preflight check cannot run: /bin/sh: 1: /usr/bin/python3: Permission denied"
      - "broker1, sk1, sk2, sk3, ps1: the object store at http://127.0.0.1:9 is unreachable"
  tasks:
    - name: Run the playbook
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - "{{ project }}/site.yml"
          - --inventory={{ project }}/molecule/shared/hosts
          - --inventory={{ project }}/molecule/cluster/inventory/groups.yml
          - --extra-vars=remote_storage_endpoint=http://127.0.0.1:9
      register: attempt
      changed_when: false
      failed_when: attempt.rc == 0

    - name: Look for every fault in its message
      ansible.builtin.assert:
        that: missing | length == 0 and said is search('changed=0') and said is not search('changed=[1-9]')
        fail_msg: "Not named: {{ missing }} in {{ said }}"
        quiet: true
      vars:
        said: "{{ attempt.stdout ~ attempt.stderr }}"
        missing: "{{ expected | reject('in', said) }}"

- name: Mend the hosts
  hosts: all
  gather_facts: false
  vars:
    mended:
      sk1: systemctl stop intruder
      sk2: umount /var/lib/neon
      sk3: rm /etc/systemd/system/safekeeper@3.service
      ps1: rm -r /etc/ufw
      compute1: chmod +x /usr/bin/python3.11
  tasks:
    - name: Mend it
      ansible.builtin.raw: "{{ mended[inventory_hostname] }}"
      when: inventory_hostname in mended
      changed_when: true
