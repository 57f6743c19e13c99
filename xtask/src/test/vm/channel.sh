# The test's command channel to this machine. Reads lines `MARK COMMAND` from a virtio serial port,
# and writes back the command's output followed by `MARK STATUS`. The port's number depends on the
# other devices.
set -- /dev/vport*p1
exec 3<>"$1" || exit 1
echo ready >&3
while IFS=' ' read -r -u 3 mark command; do
    {
        bash -c "$command" </dev/null 2>&1 3>&-
        printf '\n%s %d\n' "$mark" $?
    } >&3
done
