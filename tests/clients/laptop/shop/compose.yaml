x-updates: &updates
  update_config: {monitor: 500ms, order: start-first}
  rollback_config: {monitor: 500ms}
x-health: &health
  test: [CMD, wget, -qO-, "http://127.0.0.1/"]
  interval: 1s
  retries: 100
services:
  web:
    image: nginx
    ports: ["8080:80"]
    volumes: ["./nginx.conf:/etc/nginx/nginx.conf:ro"]
    healthcheck: *health
    depends_on: [app]
    deploy: {<<: *updates, replicas: 3}
  app:
    build: app
    healthcheck: *health
    depends_on:
      migration: {condition: service_completed_successfully}
      redis: {condition: service_started}
    deploy: {<<: *updates, replicas: 2}
  migration:
    image: tools
    command: [sh, -c, "until psql -c 'select 1'; do sleep 1; done; psql -v ON_ERROR_STOP=1 -f /migration.sql"]
    volumes: ["./migration.sql:/migration.sql:ro"]
    depends_on: [db]
  redis:
    image: redis
  db:
    image: postgres
    volumes: ["data:/data"]
volumes:
  data:
