- name: Install or upgrade Regent
  hosts: regent_nodes:regent_databases
  # Stop at the first failure, so that no other host is restarted while one is still down.
  any_errors_fatal: true
  roles: [regent]
