version: "3.8"
volumes:
  data: {}
secrets:
  password: {file: ./password}
services:
  db:
    image: postgres
    environment: {RELEASE: first}
    ports: ["5432:5432"]
    secrets: [password]
    volumes: ["data:/data"]
    deploy:
      mode: replicated
      labels: {berth.drain: 1s}
      placement: {constraints: []}
      restart_policy: {delay: 100ms}
      update_config: {order: start-first, monitor: 500ms}
      rollback_config: {order: start-first, monitor: 500ms}
