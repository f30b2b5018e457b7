- name: Try the backups' target, the mirror, the Alertmanagers and the identity provider
  neon_outside:
    user: "{{ cluster_user }}"
    backups: "{{ __cluster_backups if __cluster_backs_up_here else omit }}"
    mirror: "{{ hostvars[inventory_hostname] | neon_mirror_questions(cluster_topology) if 'bucket_mirror' in group_names else omit }}"
    restores: "{{ bucket_mirror_time is defined and remote_storage_take_over | default(false) | bool }}"
    alertmanagers: "{{ __cluster_alertmanagers }}"
    issuer: "{{ __cluster_issuer }}"
    issuer_ca_certificate: "{{ control_plane_oidc_ca_certificate | default('', true) }}"
    pending: >-
      {{ omit if __cluster_is_deployed | default(false)
         else hostvars[inventory_hostname] | neon_pending(cluster_topology, groups.bucket_mirror | default([]) | map('extract', hostvars)) }}
  register: __cluster_outside
  ignore_errors: true # the caller reports the failures of all hosts together
  become: true
  when: __cluster_backs_up_here or 'bucket_mirror' in group_names or __cluster_alertmanagers | length > 0 or __cluster_issuer | length > 0
