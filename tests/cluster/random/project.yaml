# With a port on its host, a task is registered like the test's containers. Faults must not pause an update.
name: <name>
x-task: &task
  image: site
  pull_policy: never
  stop_signal: SIGKILL
  environment: {SERVICE_8080_IGNORE: "1"}
  networks: [default, edge]
x-deploy: &deploy
  restart_policy: {condition: any, delay: 100ms}
  update_config: {order: start-first, monitor: 200ms, failure_action: continue}
services:
  api:
    <<: *task
    command: [sh, -c, '<serve api>; exec sleep 10000 <api marker>']
    ports: [{target: 80, mode: host}, "<port>:8080"]
    deploy: {<<: *deploy, mode: <mode>}
  writer:
    <<: *task
    command:
      - sh
      - -c
      - <serve writer>; exec 9>> /data/lock; /usr/bin/flock -n 9 || touch /data/overlap; exec sleep 10000 <marker>
    ports: [{target: 80, mode: host}]
    volumes: ["data:/data"]
    deploy: {<<: *deploy, replicas: 1}
networks:
  edge: {external: true}
volumes:
  data: {}
