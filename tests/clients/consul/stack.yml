version: "3.8"
services:
  web:
    image: web:1
    environment:
      SERVICE_TAGS: metrics,traefik.enable=true,traefik.http.routers.web.rule=Host(`web.example`)
    healthcheck: {test: "wget -qO- http://127.0.0.1/", interval: 500ms, retries: 100}
    deploy:
      mode: global
      update_config: {monitor: 1s}
  app:
    image: app
    command: httpd -f
    stop_signal: SIGKILL
    deploy: {mode: global}
