# A removed member can never start on its data again, so a pod that is still wanted joins as a new member.
data=${KVSTORE_DATA_DIR:-$ETCD_DATA_DIR}
started=${TMPDIR:-/tmp}/started # lasts as long as the pod
if [ -e "$data/removed" ]; then
  if [ -e "$started" ]; then # a scale-down removes the member first and deletes its pod next
    echo "This member was removed. It joins again in two minutes, unless its pod is deleted."
    trap 'exit 0' TERM
    sleep 120 &
    wait
  fi
  echo "Moving the removed member's data to $data.removed, and joining as a new member."
  rm -rf "$data.removed"
  mv "$data" "$data.removed"
fi
# The cluster goes on without this pod, so it must not bootstrap another one with other pods that were removed.
[ ! -e "$data.removed" ] || unset KVSTORE_BOOTSTRAP_EXPECT
touch "$started"
exec kvstore serve
