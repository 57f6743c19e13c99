# Runs the ufw that is unpacked in $NARU_UFW_DIR with the files in $HOST_DIR, as its Snap package does.
# It reads and writes none of this machine's files for ufw.
ufw() {
    PYTHONPATH=$NARU_UFW_DIR/usr/lib/python3/dist-packages /usr/bin/python3 -BS "$NARU_UFW_DIR/usr/sbin/ufw" \
        --rootdir="$HOST_DIR" --datadir="$HOST_DIR" "$@"
}

# Gives ufw the files of a new installation, with the policies $1 for INPUT and $2 for FORWARD.
reset_ufw() {
    mkdir -p "$HOST_DIR/etc/default" "$HOST_DIR/etc/ufw/applications.d" "$HOST_DIR/lib/ufw"
    ln -sf "$NARU_UFW_DIR"/lib/ufw/* "$HOST_DIR/lib/ufw/"
    ln -sfn "$NARU_UFW_DIR/usr" "$HOST_DIR/usr"
    cp "$NARU_UFW_DIR"/usr/share/ufw/iptables/*.rules "$NARU_UFW_DIR/usr/share/ufw/ufw.conf" "$HOST_DIR/etc/ufw/"
    sed -e "/^DEFAULT_INPUT_POLICY=/s/DROP/$1/; /^DEFAULT_FORWARD_POLICY=/s/DROP/$2/" \
        -e "s|^IPT_SYSCTL=|&$NARU_UFW_DIR|" "$NARU_UFW_DIR/etc/default/ufw" >"$HOST_DIR/etc/default/ufw"
}
