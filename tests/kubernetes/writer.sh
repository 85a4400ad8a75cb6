# Writes numbered 4 KiB records with fsync, and logs each outcome outside the volume as: EVENT RUN NODE RECORD UPTIME.
# A run is one container. The nodes share a kernel, so their uptimes are one clock.
trap exit TERM
target=/data/records
[ -b /dev/volume ] && target=/dev/volume
log() {
    read -r now _ < /proc/uptime
    echo "$1 $run $NODE $record $now" >> /log/events
}
read -r run _ < /proc/uptime
touch /log/events
record=$(awk '$1 == "ack" && $4 >= n { n = $4 + 1 } END { print n + 0 }' /log/events)
while :; do
    if printf '%-4095s\n' "$run $NODE $record" |
        dd of=$target bs=4096 seek="$record" iflag=fullblock conv=notrunc,fsync status=none; then
        log ack
        record=$((record + 1))
        sleep 0.1
    else
        log error
        sleep 1
    fi
done
