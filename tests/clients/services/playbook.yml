# The modules compare what they read with what they would send, so a repeated task must change nothing.
- hosts: localhost
  connection: local
  gather_facts: false
  module_defaults:
    group/community.docker.docker:
      docker_host: "{{ lookup('env', 'DOCKER_HOST') }}"
  tasks:
    - name: List the nodes
      community.docker.docker_swarm_info: {nodes: true}
      register: swarm
      failed_when: not swarm.docker_swarm_manager or swarm.nodes | length != 3

    - name: Label a node
      community.docker.docker_node: {hostname: host1, labels: {disk: ssd}}

    - name: Create an overlay
      community.docker.docker_network: {name: back, driver: overlay}

    - name: Create a secret twice
      community.docker.docker_secret: {name: token, data: sesame}
      loop: [1, 2]
      register: secret

    - name: Create a config twice
      community.docker.docker_config: {name: settings, data: verbose}
      loop: [1, 2]
      register: config

    - name: Create a service twice
      community.docker.docker_swarm_service: &web
        name: web
        image: web:1
        replicas: 2
        env: {MODE: test}
        labels: {team: shop, berth.overlap: "true"}
        networks: [back]
        endpoint_mode: "{{ lookup('env', 'ENDPOINT_MODE') }}"
        publish: [{target_port: 80, mode: host}]
        mounts: [{type: volume, source: data, target: /data}]
        secrets: [{secret_name: token}]
        configs: [{config_name: settings, filename: /etc/settings}]
        limits: {memory: 64M}
        placement: {constraints: [node.labels.disk==ssd]}
        restart_config: {condition: any, delay: 1s}
        update_config: {parallelism: 1, monitor: 1s, order: start-first}
      loop: [1, 2]
      register: created

    - name: Wait for its tasks on the labelled node
      community.docker.docker_swarm_info:
        tasks: true
        tasks_filters: {service: web, node: host1}
        verbose_output: true
      register: swarm
      until: swarm.tasks | selectattr('Status.State', 'eq', 'running') | list | length == 2
      retries: 60
      delay: 1

    - name: Update the service twice
      community.docker.docker_swarm_service:
        <<: *web
        image: web:2
      loop: [1, 2]
      register: updated

    - name: Wait for the update
      community.docker.docker_swarm_service_info: {name: web}
      register: web
      until: web.service.UpdateStatus.State | default('') == 'completed'
      retries: 60
      delay: 1

    - name: List the services and tasks
      community.docker.docker_swarm_info:
        services: true
        tasks: true
        tasks_filters: {desired-state: running}
      register: swarm

    - name: Deploy a stack
      community.docker.docker_stack:
        name: shop
        resolve_image: never
        compose:
          - version: "3.8"
            services:
              web: {image: "web:1", deploy: {replicas: 3, endpoint_mode: dnsrr}}

    - name: Wait for the stack's tasks
      community.docker.docker_stack_task_info: {name: shop}
      register: shop
      until: shop.results | selectattr('CurrentState', 'match', 'Running') | list | length == 3
      retries: 60
      delay: 1

    - name: Check the results
      ansible.builtin.assert:
        that:
          - secret.results | map(attribute='changed') | list == [true, false]
          - config.results | map(attribute='changed') | list == [true, false]
          - created.results | map(attribute='changed') | list == [true, false]
          - updated.results | map(attribute='changed') | list == [true, false]
          - updated.results[0].changes == ['image']
          - swarm.services | map(attribute='Replicas') | list == [2]
          - swarm.tasks | map(attribute='Image') | list == ['web:2', 'web:2']

    - name: Remove the service
      community.docker.docker_swarm_service: {name: web, state: absent}

    - name: Remove the secret
      community.docker.docker_secret: {name: token, state: absent}

    - name: Remove the config
      community.docker.docker_config: {name: settings, state: absent}

    - name: Remove the stack
      community.docker.docker_stack: {name: shop, state: absent}
