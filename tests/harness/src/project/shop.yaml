x-deploy: &deploy
  update_config: {monitor: 500ms}
  restart_policy: {delay: 100ms}
x-client: &client
  image: postgres
  environment: {PGHOST: db, PGCONNECT_TIMEOUT: "10"}
  healthcheck: {disable: true}
  stop_signal: SIGKILL
services:
  db:
    image: postgres
    ports: ["5432:5432"]
    volumes: ["data:/data"]
    deploy: *deploy
  migration:
    <<: *client
    command:
      - psql
      - -c
      - create table if not exists migrations (version int);
        create table if not exists heartbeats (time timestamptz);
        insert into migrations values (${SCHEMA})
    depends_on:
      db: {condition: service_healthy}
  worker:
    <<: *client
    command: [sh, -c, "while :; do psql -qc 'insert into heartbeats values (now())'; sleep 1; done"]
    depends_on:
      migration: {condition: service_completed_successfully}
    deploy: *deploy
  web:
    build: web
    ports: ["8080:80"]
    healthcheck: {test: [CMD, wget, -qO-, "http://127.0.0.1/"], interval: 500ms, retries: 100}
    depends_on:
      migration: {condition: service_completed_successfully}
    deploy:
      replicas: 3
      update_config: {monitor: 500ms, order: start-first, failure_action: rollback}
      rollback_config: {monitor: 500ms}
volumes:
  data:
