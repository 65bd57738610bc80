# shellcheck shell=bash
# The .deb package, the .rpm package and the container image.

# A package installs both units, and neither enables nor starts them.
check_package_installed() {
    [ -x /usr/bin/rk ] || fail "/usr/bin/rk is missing"
    local unit
    for unit in rk rk-agent; do
        fails_with '^disabled$' systemctl is-enabled "$unit"
        fails_with '^inactive$' systemctl is-active "$unit"
    done
}

check_package_removed() {
    local file
    for file in /usr/bin/rk /usr/lib/systemd/system/rk{,-agent}.service; do
        [ ! -e "$file" ] || fail "$file remains"
    done
    fails_with '^(inactive|failed)$' systemctl is-active rk
    # The package stops the containers before it is removed.
    fails_with '^$' pgrep --list-full --full '^/rk hello'
}

start_packaged_demo() {
    mkdir -p /etc/rk
    echo 'demo: true' >/etc/rk/config.yaml
    systemctl enable --now rk
    check_demo server
}

install_deb() {
    dpkg -i "release/rk_${VERSION}_$(dpkg --print-architecture).deb"
    check_package_installed
}

remove_deb() {
    dpkg -r rk
    check_package_removed
}

install_rpm() {
    rpm -i --nodeps "release/rk-$VERSION-1.$(uname -m).rpm"
    check_package_installed
}

remove_rpm() {
    rpm -e --nodeps rk
    check_package_removed
}

load_docker_image() {
    systemctl start docker
    docker load -i "release/rk-image-$ARCH.tar"
}

check_image_version() { prints "^rk $VERSION" docker run --rm "rk:$VERSION" --version; }

run_docker_demo() {
    docker run -d --name rk --privileged --cgroupns=private --stop-timeout 60 -v /lib/modules:/lib/modules:ro \
        -p 30080:30080 "rk:$VERSION" server --demo
    retry demo_responds_or_container_exited
    prints '^running$' docker inspect --format='{{.State.Status}}' rk
    check_demo server
}

demo_responds_or_container_exited() {
    fetch "http://$(address_of server):30080" || prints '^exited$' docker inspect --format='{{.State.Status}}' rk
}

stop_docker_demo() {
    docker stop rk
    prints '^0$' docker inspect --format='{{.State.ExitCode}}' rk
}
