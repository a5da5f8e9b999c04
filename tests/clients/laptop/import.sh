# import.sh FOLDER: imports the archives of images.sh, with the settings of the public images.
berth import -c 'EXPOSE 80' -c 'STOPSIGNAL SIGQUIT' -c 'CMD ["nginx", "-e", "stderr", "-g", "daemon off;"]' \
    "$1/nginx.tar" nginx
berth import -c 'EXPOSE 6379' -c 'VOLUME /data' -c 'WORKDIR /data' -c 'CMD ["redis-server", "--protected-mode", "no"]' \
    "$1/redis.tar" redis
berth import -c 'ENV PGHOST=db PGUSER=app PGDATABASE=postgres PGCONNECT_TIMEOUT=5' "$1/tools.tar" tools
