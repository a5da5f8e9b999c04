name: shop
services:
  web:
    image: berth/hello
    hostname: "${VERSION}-on-{{.Node.Hostname}}"
    ports: ["80:80"]
    healthcheck: {test: [CMD, berth, __hello, check], interval: 500ms, start_period: 30s}
    depends_on: [db]
    deploy:
      replicas: 2
      update_config: {order: start-first, monitor: 500ms}
  db:
    image: berth/hello
    command: berth store --data-dir /data
    volumes: ["data:/data"]
    healthcheck: {test: [CMD, berth, ls, --quorum], interval: 500ms, start_period: 30s}
    deploy:
      update_config: {monitor: 500ms}
volumes:
  data:
