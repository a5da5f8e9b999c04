scope: pg
namespace: /projects/shop/
STORE_API: {url: "http://keys.berth.internal:2379"}
restapi: {listen: "0.0.0.0:8008"}
bootstrap:
  dcs:
    ttl: 15
    loop_wait: 1
    retry_timeout: 7
    # Otherwise PostgreSQL itself may lose acknowledged rows in a failover.
    synchronous_mode: true
    postgresql:
      parameters: {fsync: "off", shared_buffers: 16MB, jit: "off", timezone: UTC}
  initdb: [{encoding: UTF8}, {locale: C}, {wal-segsize: "1"}, no-sync]
postgresql:
  listen: 0.0.0.0:5432
  data_dir: /tmp/data
  pg_hba: [local all all trust, host all all all trust, host replication all all trust]
  parameters: {unix_socket_directories: /tmp}
  basebackup: [{checkpoint: fast}, no-sync]
  authentication:
    superuser: {username: app}
    replication: {username: replicator}
