- name: Restart {{ regent_unit }} on {{ regent_host }} if its program was replaced
  ansible.builtin.shell: |
    set -e
    case $(readlink /proc/$(systemctl show --value --property MainPID {{ regent_unit }})/exe) in *"(deleted)")
      {{ regent_check }}
      systemctl restart {{ regent_unit }}
      echo restarted
    esac
  delegate_to: "{{ regent_host }}"
  run_once: true
  register: regent_restart
  changed_when: "'restarted' in regent_restart.stdout"

- name: Wait for it
  ansible.builtin.import_tasks: wait.yml
  when: regent_restart is changed
