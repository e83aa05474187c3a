# Functions that the recording scripts share. Before you source this file, set `script` to the
# script's path, `out` to the recording's directory, and `binary` to the released binary.
# shellcheck shell=bash disable=SC2154

[[ ! -e $out ]] || { echo "record: $out already exists" >&2 && exit 1; }

# Private namespaces keep the addresses fixed, and end every process with this script.
if (($$ != 1)); then
    exec unshare --net --mount --uts --pid --fork --kill-child --mount-proc "$script" "$@"
fi
ip link set lo up
hostname released
mount -t tmpfs run /run
# Peer unlock must not tie the managers to this machine.
[[ ! -d /sys/class/dmi ]] || mount -t tmpfs dmi /sys/class/dmi
work=$(mktemp -d)
cd "$work"
mkdir result
export DOCKER_CONFIG=$work/client DOCKER_SERVICE_PREFER_OFFLINE_IMAGE=1
trap 'echo "record: line $LINENO failed; the logs are in $work" >&2' ERR
declare -A address=([m1]=127.77.0.1 [m2]=127.77.0.2 [m3]=127.77.0.3 [w]=127.77.0.4
    [removed]=127.77.0.5 [engine]=127.77.0.6) pid=()

docker_on() { docker -H "unix://$work/$1.sock" "${@:2}"; }
waxseal_on() { "$binary" -H "unix://$work/$1.sock" "${@:2}"; }
docker_() { docker_on m1 "$@"; }
waxseal() { waxseal_on m1 "$@"; }
get() { curl -fsS --unix-socket "$work/${2:-m1}.sock" "http://docker$1"; }
# Succeeds if a jq filter is true for the response to a path.
holds() { get "$1" "${3:-m1}" | jq -e "$2"; }
# Succeeds if the release has a command or flag.
supports() { "$binary" "$@" --help &>/dev/null; }

eventually() {
    local deadline=$((SECONDS + 60))
    while ((SECONDS < deadline)); do
        "$@" &>/dev/null && return
        sleep 0.3
    done
    "$@"
}

start() {
    "$binary" daemon -H "unix://$work/$1.sock" --data-root "$work/$1" --exec-root "/run/$1" \
        --label "name=$1" "${@:2}" &>>"$1.log" &
    pid[$1]=$!
    eventually get /_ping "$1"
}

stop() {
    kill "${pid[$1]}"
    wait "${pid[$1]}"
}

join() {
    docker_on "$1" swarm join --listen-addr "${address[$1]}:2377" \
        --advertise-addr "${address[$1]}" --token "$2" "${address[m1]}:2377"
}

node_id() { get /info "$1" | jq -r .Swarm.NodeID; }

is_settled() {
    holds /nodes 'all(.Status.State == "ready" and .ManagerStatus.Reachability != "unreachable")' &&
        holds /tasks 'all(.Status.State | IN("running", "complete", "shutdown", "pending"))' &&
        holds /tasks 'all(.DesiredState == "running" or .Status.State != "running")'
}

start_engine() {
    dockerd -H "unix://$work/engine.sock" --data-root "$work/engine" --exec-root /run/engine \
        --pidfile /run/engine.pid --storage-driver vfs &>engine.log &
    pid[engine]=$!
    eventually get /_ping engine
    mkdir -p image/bin
    cp "$(command -v busybox)" image/bin/sleep
    tar -C image -c . | docker_on engine import - bb:1
}

record_api() {
    local paths=(/swarm /nodes /services /tasks /secrets /configs
        "/networks?filters=$(jq -nr '{scope: ["swarm"]} | tojson | @uri')"
        /waxseal/v1/{ca,certificates,nodes/certificates,join-tokens,returns})
    if supports backup; then
        paths+=(/waxseal/v1/{networks/mtu,unlock-key/peers,unlocks})
        for kind in secrets configs; do
            for name in $(get /$kind | jq -r '.[].Spec.Name'); do
                paths+=("/waxseal/v1/$kind/$name/versions")
            done
        done
    fi
    ! supports source || paths+=(/waxseal/v1/{users,stacks,sources,identity/bundle}
        /waxseal/v1/secrets/{keys,origins,{snapshot,log}-generated/policy})
    ! supports swarm rotate-keys || paths+=(/waxseal/v1/{keys,secrets/certificates})
    # This avoids jq, which rounds large numbers. The unlock history stores only whole seconds.
    local separator='{' response
    for path in "${paths[@]}"; do
        response=$(get "$path")
        [[ $path != */unlocks ]] || response=$(sed -E 's/\.[0-9]+Z/Z/g' <<<"$response")
        printf '%s\n"%s": %s' "$separator" "$path" "$response"
        separator=,
    done >result/api.json
    printf '\n}\n' >>result/api.json
}

record_audit_log() {
    for part in key checkpoint export; do waxseal audit $part >result/audit.$part; done
}

# Packs the stopped nodes' directories, and moves the recording into the repository.
finish() {
    tar --create --sparse --hole-detection=raw --numeric-owner --sort=name "$@" |
        gzip -9 >result/nodes.tar.gz
    chmod 644 result/*
    mv result "$out"
    cd /
    rm -rf "$work"
}
