# Grows the cluster to the size N: N services, containers, images, volumes and networks, 100 N files and variables, and
# 1,000 N keys of each kind and lines of a log.
first=$(($(cat size 2>/dev/null || echo 0) + 1))
echo "$N" > size

repeat 100 'SETTING_&=value' > variables
mkdir -p context/files
for number in $(seq $((N * 100))); do echo "$number" > "context/files/$number.js"; done
printf 'FROM app\nCOPY files /files/\n' > context/Dockerfile
printf 'FROM app\nCOPY files/*.js /files/\n' > context/Dockerfile.glob
here build -q -t big context

for number in $(seq "$first" "$N"); do
    here run -d --name "c$number" --stop-signal KILL -e SERVICE_NAME=many --expose 80 app sleep 100000
    here commit "c$number" "image$number"
    here volume create "v$number"
    here network create --subnet "10.200.$number.0/24" "n$number"
    berth role add "r$number"
done

{
    echo 'services:'
    repeat 1 '  s&: {image: app, command: [httpd, -f], expose: [80], stop_signal: SIGKILL, deploy: {replicas: 1, update_config: {monitor: 10ms}}}'
    echo '  db: {image: app, command: [sleep, "100000"], stop_signal: SIGKILL, volumes: ["data:/data"],'
    echo '       deploy: {replicas: 1, placement: {constraints: [node.hostname == host0]}}}'
    echo 'volumes: {data: {}}'
} > compose.yaml
berth compose up -d
berth compose cp context/files db:/data/

here rm -f reader 2>/dev/null || true
here run -d --name reader --stop-signal KILL big sh -c "seq $((N * 1000)); cp -r /files /copies; sleep 100000" > reader.id

# One curl sends many requests over a few connections.
curl -sSf -Z -XPUT -d value=0123456789abcdef "http://127.0.0.1:2379/v2/keys/fill/[$first-$N]/[1-1000]" > /dev/null
berth export --file v2.export /fill
python3 - "$first" "$N" <<'END'
import base64, json, sys, urllib.request

for folder in range(int(sys.argv[1]), int(sys.argv[2]) + 1):
    names = (f"/containers/reader/{folder}/{number}".encode() for number in range(1000))
    puts = [{"request_put": {"key": base64.b64encode(name).decode(), "value": "MDEyMzQ1Njc4"}} for name in names]
    for start in range(0, len(puts), 100):
        body = json.dumps({"success": puts[start : start + 100]}).encode()
        urllib.request.urlopen("http://127.0.0.1:2379/v3/kv/txn", body).read()
END

# The first list creates the built-in image.
berth images
[ "$first" != 1 ] || berth cluster set --backup-to "$PWD/repository" --backup-key key
