#!/bin/bash
# A real Prometheus scrapes three nodes with the example configuration. Every metric and every label
# value that the alerts and the dashboard select must exist, every panel must return data, no alert
# may be pending in a healthy cluster, and the alerts must notice each way of losing metrics.
source "$(dirname "$0")/lib.sh"
hash prometheus curl jq openssl || skip "the test needs prometheus, curl, jq and openssl"
files=$REPOSITORY/cli/server/deploy/monitoring

host monitor 10.0.0.9
echo "127.0.0.1 localhost" >hosts
for i in 1 2 3; do
    host "h$i" "10.0.0.$i"
    echo "10.0.0.$i atoll-$i" >>hosts
done
atoll cluster init prod --node 10.0.0.1:7400 --node 10.0.0.2:7400 --node 10.0.0.3:7400 \
    >init.log 2>&1 || fail "cluster init"
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 -subj /CN=localhost \
    -addext subjectAltName=DNS:localhost -keyout tls.key -out tls.pem 2>openssl.log || fail openssl
for i in 1 2 3; do
    node "h$i" "prod/n$i" --first-start --http 127.0.0.1:7480 --redis 127.0.0.1:6379 \
        --gateway-certificate "$T/tls.pem" --gateway-key "$T/tls.key"
    nodes[i]=$last
done
operator() { on monitor atoll --cluster prod/users/operator/profile.toml "$@"; }
within 60 operator status || fail "no cluster"
within 30 operator put greeting hello || fail "$(cat out)"

operator serve token create prometheus --allow read >atoll-token || fail "no token"
cp "$files/alerts.yml" .
sed 's/15s/1s/; s/# authorization/authorization/' "$files/prometheus.yml" >prometheus.yml
spawn monitor prometheus.log prometheus --config.file prometheus.yml --storage.tsdb.path tsdb \
    --web.listen-address 127.0.0.1:9090
prometheus=$last

api() { on monitor curl -fsS "http://127.0.0.1:9090/api/v1/$1" "${@:2}"; }
has_data() { [ "$(api query --data-urlencode "query=$1" | jq '.data.result != []')" = true ]; }
# Succeeds if exactly the given alerts are pending or firing.
alerts_are() {
    local active
    active=$(api alerts | jq -r '[.data.alerts[].labels.alertname] | unique | join(" ")')
    echo "$active"
    [ "$active" = "$*" ]
}

within 60 has_data 'count(count_over_time(atoll_compared_age_seconds[1m]) > 2) == 3' ||
    fail "the nodes are not scraped"
within 30 alerts_are AtollBackupTooOld || fail "alerts before the first backup: $(cat out)"
operator cluster backup "$T/monday" >out 2>&1 || fail "$(cat out)"
within 30 has_data 'atoll_last_backup_timestamp_seconds > 0' || fail "the backup is not recorded"
api label/__name__/values | jq -r '.data[]' | sort >scraped
grep -ohE '\b(atoll|process)_[a-z_]+' "$files"/{alerts.yml,alerts_test.yml,grafana.json} |
    sort -u >used
missing=$(comm -23 used scraped)
[ -z "$missing" ] || fail "no node exports" $missing
while read -r selector; do
    has_data "$selector" || fail "nothing matches $selector"
done < <(grep -oE 'atoll_[a-z_]+\{[^}]*\}' alerts.yml)
for outcome in $(grep -oP 'outcome=~"\K[^"]*' alerts.yml | tr '|' ' '); do
    has_data "atoll_requests_total{outcome=\"$outcome\"}" || fail "no outcome $outcome"
done
while read -r query; do
    has_data "$query" || fail "a panel has no data: $query"
done < <(jq -r '.panels[].targets[]?.expr' "$files/grafana.json" |
    sed 's/\$__rate_interval/1m/g; s/\$job\|\$instance/.*/g')
within 30 alerts_are || fail "alerts in a healthy cluster: $(cat out)"

# The port of n2 responds, but a relabeling rule drops its metrics. n3 is no longer a target.
sed -i 's/, "atoll-3:7400"//; /static_configs:$/{/#/!i\
    metric_relabel_configs: [{source_labels: [instance], regex: "atoll-2.*", action: drop}]
}' prometheus.yml
kill -HUP "$prometheus"
within 60 alerts_are AtollNodeVanished AtollTargetWithoutMetrics || fail "lost targets: $(cat out)"

kill -KILL "${nodes[1]}"
within 60 alerts_are AtollMetricsAbsent AtollTargetDown AtollTargetWithoutMetrics ||
    fail "no metrics at all: $(cat out)"
api rules | jq 'all(.data.groups[].rules[];
    .health == "ok" and .annotations.summary and .annotations.remedy)' | grep -qx true ||
    fail "a rule cannot be evaluated, or lacks a summary or a remedy"
pass "the alerts and the dashboard match the metrics of a running cluster"
