# Three hosts, each with a node and an instance. A host may also be in one group alone.
regent_nodes:
  hosts:
    db1: { regent_ip: 10.0.0.1, regent_place: eu/a }
    db2: { regent_ip: 10.0.0.2, regent_place: eu/b }
    db3: { regent_ip: 10.0.0.3, regent_place: eu/c }
regent_databases:
  hosts:
    db1:
    db2:
    db3:
all:
  vars:
    # Or another user, with ansible_become: true.
    ansible_user: root
    regent_trust_domain: example.org
    regent_service: orders
