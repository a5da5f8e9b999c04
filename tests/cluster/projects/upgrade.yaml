x-idle: &idle
  image: app
  command: sleep 10000
  stop_signal: SIGKILL
services:
  db:
    <<: *idle
    volumes: ["data:/data"]
    secrets: [{source: password, mode: 0400}]
    shm_size: 16m
    ulimits: {nofile: {soft: 512, hard: 1024}}
    deploy:
      update_config: {monitor: 500ms}
      resources: {limits: {memory: 64m, pids: 50}, reservations: {cpus: "0.1", memory: 8m}}
  web:
    <<: *idle
    command: httpd -f -h /www
    ports: ["8080:80"]
    environment: {SLOT: "{{.Task.Slot}}", EMPTY: ""}
    configs: [{source: page, target: /www/index.html}]
    tmpfs: [/scratch]
    cap_drop: [MKNOD]
    extra_hosts: ["old:192.0.2.9"]
    logging: {options: {max-size: 1m}}
    healthcheck: {test: [CMD, "true"], interval: 500ms, retries: 100}
    depends_on:
      migration: {condition: service_completed_successfully}
    deploy:
      replicas: 3
      placement: {constraints: [node.platform.os==linux], preferences: [{spread: node.labels.zone}]}
      update_config: {monitor: 500ms, order: start-first, failure_action: rollback}
      restart_policy: {delay: 100ms, max_attempts: 5}
  migration:
    image: app
    command: "true"
  report:
    image: app
    command: "true"
    deploy: {mode: replicated-job, labels: {berth.cron: "0 3 1 1 *"}}
volumes:
  data:
secrets:
  password: {file: password}
configs:
  page: {content: hello}
