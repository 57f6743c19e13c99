#!/bin/sh
# Builds the Debian package. `cargo xtask package` runs this in the root of the repository.
# Usage: build.sh PROGRAM HOST_PROGRAM VERSION ARCH OUTPUT
# HOST_PROGRAM is a naru that runs on this machine, and prints the completions and manual pages.
set -eu
program=$1 host_program=$2 version=$3 arch=$4 output=$5
debian=crates/naru/debian doc=usr/share/doc/naru
umask 022
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"

add_file() {
    install -D -m 644 "$1" "$root/$2"
}

add_completions() {
    mkdir -p "$root/${2%/*}"
    "$host_program" completions "$1" >"$root/$2"
}

install -D "$program" "$root/usr/bin/naru"
add_file $debian/naru.service usr/lib/systemd/system/naru.service
add_file $debian/naru-programs.service usr/lib/systemd/system/naru-programs.service
# naru.env is no conffile, which dpkg would replace with a changed default. postinst creates it once.
add_file $debian/naru.env usr/share/naru/naru.env
install $debian/may-restart "$root/usr/share/naru"
add_file $debian/manifests-README etc/naru/manifests/README
add_file $debian/copyright $doc/copyright
add_file $debian/naru.yaml $doc/examples/naru.yaml
add_file deploy/prometheus/rules.yaml $doc/examples/prometheus-rules.yaml
add_file deploy/grafana/naru.json $doc/examples/grafana-dashboard.json
for file in *.md LICENSE-* docs/*.md docs/*/*.md docs/*.png docs/*.svg bench/*.md tests/formats/README.md; do
    add_file "$file" "$doc/$file"
done
add_completions bash usr/share/bash-completion/completions/naru
add_completions zsh usr/share/zsh/vendor-completions/_naru
add_completions fish usr/share/fish/vendor_completions.d/naru.fish
mkdir -p "$root/usr/share/man/man8"
"$host_program" man "$root/usr/share/man/man8"
gzip -9nr "$root/usr/share/man"

size=$(du -sk --apparent-size "$root" | cut -f1)
add_file $debian/control DEBIAN/control
printf 'Version: %s\nArchitecture: %s\nInstalled-Size: %s\n' "$version" "$arch" "$size" >>"$root/DEBIAN/control"
find "$root/etc" -type f -printf '/etc/%P\n' | sort >"$root/DEBIAN/conffiles"
install $debian/postinst $debian/prerm $debian/postrm "$root/DEBIAN"
mkdir -p "$(dirname "$output")"
# Ubuntu's default, zstd, is not readable by every dpkg.
dpkg-deb --root-owner-group -Zxz --build "$root" "$output"
