- name: Describe the host
  ansible.builtin.set_fact:
    regent_words: >-
      {{ ([] if inventory_hostname in groups.regent_nodes else ['--database'])
       + ([] if inventory_hostname in groups.regent_databases else ['--node'])
       + [inventory_hostname ~ '=' ~ regent_ip ~ '@' ~ regent_place] }}

- name: Write certificates and configuration files
  ansible.builtin.command:
    argv: >-
      {{ ['regent', 'deploy', '--dir', regent_dir, '--trust-domain', regent_trust_domain, '--service', regent_service]
       + ['--environment', regent_environment]
       + ansible_play_hosts | map('extract', hostvars, 'regent_words') | flatten }}
    creates: "{{ regent_dir }}"
  delegate_to: localhost
  vars: { ansible_become: false }
  run_once: true

- name: Copy the files of the host
  ansible.builtin.copy:
    src: "{{ regent_dir }}/hosts/{{ inventory_hostname }}/"
    dest: /root/regent-files/
    mode: "700"
    directory_mode: "700"

# The script refuses to overwrite files that differ, so it cannot replace the keys of another cluster by accident.
- name: Install them, and start the node
  ansible.builtin.command: /root/regent-files/install
  register: regent_installed
  changed_when: "'installed ' in regent_installed.stdout"

- name: Declare the service
  environment: { REGENT_CONFIG: "{{ regent_dir }}/client.toml" }
  delegate_to: localhost
  vars: { ansible_become: false }
  run_once: true
  block:
    - name: Wait for the nodes
      ansible.builtin.command: regent wait --within {{ regent_wait }}
      changed_when: false

    - name: Apply the declaration
      ansible.builtin.command: regent services apply -f {{ regent_dir | quote }}/service.toml -o json
      register: regent_applied
      changed_when: (regent_applied.stdout | from_json).changed

    - name: Ask whether an agent has ever started
      ansible.builtin.command: regent explain {{ regent_service }} -o json
      register: regent_explained
      changed_when: false
