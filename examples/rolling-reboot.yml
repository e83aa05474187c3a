# An Ansible playbook that reboots a cluster's hosts in turn, and stops at the first failure.
# The inventory needs the groups `managers` and `workers`, whose hosts all run Waxseal.
#
#   ansible-playbook -i inventory --become rolling-reboot.yml
- name: Reboot hosts in turn
  hosts: managers:workers
  serial: 1
  any_errors_fatal: true
  gather_facts: false
  vars:
    manager: "{{ groups.managers[0] }}"
    node_id: "{{ (status.stdout | from_json).node_id }}"
    volumes: >-
      {{ node_tasks.stdout | from_json | selectattr('DesiredState', 'eq', 'running')
         | map(attribute='Spec.ContainerSpec.Mounts', default=[]) | flatten
         | selectattr('Type', 'eq', 'volume') }}
    # A drained node's tasks would start elsewhere without the data in their volumes.
    drains: "{{ not volumes and (node.stdout | from_json)[0].Spec.Availability == 'active' }}"
    incomplete_services: >-
      {% for service in services.stdout | from_json
         if ('Replicated' in service.Spec.Mode or 'Global' in service.Spec.Mode)
         and service.ServiceStatus.RunningTasks < service.ServiceStatus.DesiredTasks
      %}{{ service.Spec.Name }} {% endfor %}
  tasks:
    - &wait_for_node
      name: Wait until the node is ready and the cluster can lose a manager
      ansible.builtin.command: waxseal status --wait --timeout 10m --format json
      register: status
      changed_when: false

    - name: Check that the node starts without an operator
      ansible.builtin.command: waxseal unlock --check
      changed_when: false

    - &wait_for_services
      name: Wait until every service has its tasks
      ansible.builtin.command: waxseal service ls --format json
      delegate_to: "{{ manager }}"
      register: services
      changed_when: false
      until: services.rc == 0 and not incomplete_services
      retries: 120
      delay: 5

    - name: Read the node
      ansible.builtin.command: waxseal node inspect {{ node_id }} --format json
      delegate_to: "{{ manager }}"
      register: node
      changed_when: false

    - name: Read the node's tasks
      ansible.builtin.command: waxseal node ps {{ node_id }} --format json
      delegate_to: "{{ manager }}"
      register: node_tasks
      changed_when: false

    - name: Drain the node, unless its tasks use volumes
      ansible.builtin.command: waxseal node update --availability drain {{ node_id }}
      delegate_to: "{{ manager }}"
      when: drains

    - name: Wait until the node's tasks have stopped
      ansible.builtin.command: waxseal node ps {{ node_id }} --format json
      delegate_to: "{{ manager }}"
      when: drains
      register: remaining
      changed_when: false
      until: >-
        remaining.rc == 0
        and 'running' not in remaining.stdout | from_json | map(attribute='Status.State')
      retries: 120
      delay: 5

    - *wait_for_node

    - name: Reboot
      ansible.builtin.reboot:

    - *wait_for_node

    - name: Make the node active again
      ansible.builtin.command: waxseal node update --availability active {{ node_id }}
      delegate_to: "{{ manager }}"
      when: drains

    - *wait_for_services
