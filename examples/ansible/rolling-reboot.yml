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
    spec: "{{ (node.stdout | from_json)[0].Spec }}"
    local_data: >-
      {% for task in node_tasks.stdout | from_json if task.DesiredState in ['ready', 'running']
      %}{% for mount in task.Spec.ContainerSpec.Mounts | default([])
           if mount.Type == 'volume' or (mount.Type == 'bind' and not mount.ReadOnly | default(false))
      %}{{ mount.Target }} {% endfor %}{% endfor %}
    # A drained node's tasks would start elsewhere without their data.
    drains: "{{ not local_data and spec.Availability == 'active' }}"
    # A service whose tasks have completed has only a notice.
    missing_tasks: >-
      {% for finding in (doctor.stdout | from_json).findings
         if finding.code in ['service_starting', 'service_below_replicas']
         and (finding.severity != 'notice' or finding.in_progress)
      %}{{ finding.subject.name }} {% endfor %}
  tasks:
    - &wait_for_node
      name: Wait until the node is ready and the cluster can lose a manager
      ansible.builtin.command: waxseal status --wait --timeout 10m --format json
      register: status
      changed_when: false

    - name: Check that the node starts without an operator
      ansible.builtin.command: waxseal unlock --check
      changed_when: false

    - &read_node
      name: Read the node
      ansible.builtin.command: waxseal node inspect {{ node_id }} --format json
      delegate_to: "{{ manager }}"
      register: node
      changed_when: false

    # The label marks a node that this playbook drained, possibly in a run that failed.
    - &activate
      name: Make the node active again
      ansible.builtin.command: >-
        waxseal node update --availability active --label-rm rebooting {{ node_id }}
      delegate_to: "{{ manager }}"
      when: "'rebooting' in spec.Labels | default({})"

    - &wait_for_services
      name: Wait until every service has its tasks
      ansible.builtin.command: waxseal doctor --format json
      delegate_to: "{{ manager }}"
      register: doctor
      changed_when: false
      # Any critical finding makes the command exit with 1.
      failed_when: doctor.rc > 1 or not doctor.stdout
      until: >-
        doctor.stdout != '' and (doctor.stdout | from_json).coverage == 'cluster'
        and not missing_tasks
      retries: 120
      delay: 5

    - *read_node

    - name: Read the node's tasks
      ansible.builtin.command: waxseal node ps {{ node_id }} --format json
      delegate_to: "{{ manager }}"
      register: node_tasks
      changed_when: false

    - name: Drain the node, unless its tasks have local data
      ansible.builtin.command: >-
        waxseal node update --availability drain --label-add rebooting=true {{ node_id }}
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

    - name: Wait until every manager can reach the others
      ansible.builtin.command: waxseal status --wait --timeout 10m
      delegate_to: "{{ item }}"
      loop: "{{ groups.managers }}"
      changed_when: false

    - name: Reboot
      ansible.builtin.reboot:

    - *wait_for_node
    - *read_node
    - *activate
    - *wait_for_services
