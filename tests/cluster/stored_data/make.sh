# Makes RELEASE.tar.xz beside this file, with a build of that release. Needs root and an amd64 machine:
#
#   cd "$(mktemp -d)"; PROGRAM=… RESTIC=… unshare --net --mount-proc --pid --kill-child bash …/make.sh 0.4.0
#
# 0.1.0 is commit c8dbb102, 0.2.0 is 64ab2f8d, 0.3.0 is d7cffbf0, and 0.4.0 is d0c5dfc7. The archive has:
#
#   data                        /var/lib/berth of a cluster of one host, whose containers ran when it was shut down
#   backups/plain.backup        its store, before it became a cluster
#   backups/encrypted.backup    its store at the end
#   backups/repository          its volumes and the cluster, since 0.2.0; the key is backups/repository.key
#   backups/members             a standalone store with only v2 keys, of two founding members and one that joined
#   backups/shop                the project of its stack
#
# The keys and passwords in it protect nothing else. Its certificates may expire, since a host renews its own.
release=$1
. "${BASH_SOURCE%/*}/host.sh"

# The store then has snapshots, and a log after them.
start_with_snapshots() { start dev --snapshot-count 50; }

# The image's only program prints a line. It then waits, or exits with 3 or 0 for the arguments `fail` and `done`.
import_image() {
    mkdir -p root/etc
    echo "of $release" > root/etc/edition
    cc -Os -s -static -nostdlib -o root/app -x c - << 'END'
static void call(long number, long a, const void *b, long c) {
    asm volatile("syscall" : "+a"(number) : "D"(a), "S"(b), "d"(c) : "rcx", "r11", "memory");
}
void run(char **stack) {
    call(1, 1, "started\n", 8);
    if (stack[2]) call(60, *stack[2] == 'f' ? 3 : 0, 0, 0);
    for (;;) call(34, 0, 0, 0);
}
asm(".globl _start; _start: mov %rsp, %rdi; call run");
END
    tar -C root -c . | docker -H unix:///run/berth/berth.sock import -c 'ENTRYPOINT ["/app"]' -c 'STOPSIGNAL KILL' - app
    berth tag app shop/app:1
}

write_keys() {
    berth set /dir/key first
    berth set /dir/key second
    berth set --ttl 2000000000 /expiring later
    v3 put color red
    v3 put color blue
    v3 put --lease "$(v3 lease grant 2000000000 | cut -d ' ' -f 2)" leased held

    berth user add root:secret
    berth user add alice:word
    berth role add reader
    berth role grant reader --read --path '/dir/*'
    berth user grant alice --roles reader

    berth backup /srv/plain.backup
}

run_plain_containers() {
    berth network create --subnet 172.30.0.0/24 side
    berth volume create --label team=shop files
    berth run -d --name plain --restart always --network side -p 8000:80 -e SERVICE_NAME=plain -v files:/files app
    echo kept > "$(root_of plain)/files/file"
    echo changed > "$(root_of plain)/etc/edition"

    berth run --name failed app fail || [ $? = 3 ]
    berth commit plain committed
}

create_cluster() {
    if since 0.2.0; then berth cluster init; else berth up; fi
    eventually docker node update --label-add zone=north host0

    docker run -d --name placed --restart always -v pinned:/data app
    echo pinned > "$(root_of placed)/data/file"
}

run_services() {
    eventually docker network create -d overlay back
    printf sesame | docker secret create token -
    printf hello | docker config create page -

    docker service create -q --no-resolve-image --name api --replicas 2 --network back -p 8080:80 --secret token \
        --config page --update-monitor 1s --rollback-monitor 1s -e EDITION=first app
}

deploy_stack() {
    mkdir /srv/shop
    cd /srv/shop
    printf open > password
    cat > compose.yaml << 'END'
services:
  db:
    image: shop/app:1
    volumes: ["data:/data"]
    secrets: [password]
    deploy: {update_config: {monitor: 500ms}}
  web:
    image: app
    environment: {EDITION: first}
    depends_on: {migration: {condition: service_completed_successfully}}
    deploy: {replicas: 2, update_config: {monitor: 500ms}}
  migration:
    image: app
    command: done
  report:
    image: app
    command: done
    deploy: {mode: replicated-job, labels: {berth.cron: "0 3 1 1 *"}}
volumes:
  data:
secrets:
  password: {file: password}
END
    berth -H "$DOCKER_HOST" compose up -d
    echo orders > "$(root_of shop_db)/data/rows"

    sed -i 's/EDITION: first/EDITION: second/' compose.yaml
    berth -H "$DOCKER_HOST" compose up -d
}

# Each of these raises the format of `host.json`.
use_later_features() {
    if since 0.2.0; then
        berth access grant ops --role admin --days 3650 --dir "$work/ops"
        berth cluster set --backup-to /srv/repository --backup-key /srv/repository.key
    fi
    if since 0.3.0; then
        berth cluster set --acme-directory https://127.0.0.1:14000/directory
        docker service update -q --no-resolve-image --label-add berth.https=api.example.com api
    fi
    if since 0.4.0; then berth -H cluster compose protect; fi
}

update_service() { docker service update -q --no-resolve-image --env-add EDITION=second api; }

back_up() {
    if since 0.2.0; then eventually berth volume backup; fi
    berth backup /srv/encrypted.backup
}

# It contains the whole binary, and every engine makes its own.
remove_builtin_image() { berth rmi berth/hello; }

run_standalone_store() {
    local founders=m1=http://127.0.0.1:3380,m2=http://127.0.0.2:3380 number
    mkdir /srv/members
    for number in 1 2; do start_member $number --initial-cluster $founders; done
    for number in {1..25}; do eventually at 1 set /keys/$number $number; done

    eventually at 1 member add m3 http://127.0.0.3:3380
    start_member 3 --initial-cluster $founders,m3=http://127.0.0.3:3380 --initial-cluster-state existing
    eventually at 3 set /keys/last written
}

mkdir data backups backups/repository
boot run_standalone_store
boot start_with_snapshots import_image write_keys run_plain_containers create_cluster run_services deploy_stack \
    use_later_features update_service back_up remove_builtin_image stop
tar --sparse --xattrs --xattrs-include='*' --numeric-owner --exclude data/restic/cache \
    -cJf "${BASH_SOURCE%/*}/$release.tar.xz" data backups
