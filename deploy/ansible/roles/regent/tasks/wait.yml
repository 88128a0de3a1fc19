- name: Wait until nodes and instances are whole
  ansible.builtin.command: regent wait {{ regent_service }} --within {{ regent_wait }}
  environment: { REGENT_CONFIG: "{{ regent_dir }}/client.toml" }
  delegate_to: localhost
  vars: { ansible_become: false }
  run_once: true
  changed_when: false
