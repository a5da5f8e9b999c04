version: "3.8"
services:
  web:
    image: web:1
    configs: [{source: page, target: /www/index.html}]
    ports: [{target: 80, mode: host}]
    volumes: ["data:/data"]
    environment: {SLOT: "{{.Task.Slot}}"}
    logging: {driver: json-file, options: {max-size: 1m}}
    deploy:
      replicas: 2
      endpoint_mode: ${ENDPOINT_MODE}
      labels: {team: shop}
      placement: {constraints: [node.role == manager]}
      resources: {limits: {memory: 64M}, reservations: {memory: 16M}}
      restart_policy: {condition: on-failure, max_attempts: 3}
      update_config: {monitor: 1s, order: start-first, failure_action: rollback}
  agent:
    image: app
    command: [sh, -c, "cat /run/secrets/token; exec sleep 10000"]
    stop_signal: SIGKILL
    secrets: [token]
    deploy: {mode: global, endpoint_mode: dnsrr}
configs:
  page: {file: ./page}
secrets:
  token: {file: ./token}
volumes:
  data:
