services:
  db:
    image: app
    pull_policy: never
    user: app
    command:
      - sh
      - -c
      - address=$$(hostname -i);
        PATRONI_RESTAPI_CONNECT_ADDRESS=$$address:8008 PATRONI_POSTGRESQL_CONNECT_ADDRESS=$$address:5432
        patroni /patroni.yml & wait
    environment:
      PATH: /bin:/usr/bin:${POSTGRESQL_BIN}
      PATRONI_NAME: "{{.Node.Hostname}}"
      ETCDCTL_ENDPOINTS: http://keys.berth.internal:2379
    configs: [patroni.yml, client.py]
    # The programs are this machine's.
    volumes: ["/usr:/usr:ro", "/usr/lib:/lib:ro", "${LOADER_DIR}:/lib64:ro"]
    ports:
      - {target: 5432, published: 5432, mode: host}
      - {target: 8008, published: 8008, mode: host}
    stop_signal: SIGKILL
    deploy:
      mode: global
      update_config: {monitor: 500ms}
configs:
  patroni.yml: {file: patroni.yml}
  client.py: {file: client.py}
