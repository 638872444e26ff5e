# A key would lock out the clients of a cluster that ran without one, so the volume records that it has had the chart's key.
data=${KVSTORE_DATA_DIR:-$ETCD_DATA_DIR}
if [ -e "$data/member.json" ] && [ ! -e "$data.has-key" ]; then
  echo "This volume has the data of a release that ran without the chart's own cluster key. If that had no TLS, set the" \
    "value insecure=true, and otherwise its clusterKeySecret or tls.issuer. Then delete the pods that are not ready." >&2
  exit 2
fi
touch "$data.has-key"
