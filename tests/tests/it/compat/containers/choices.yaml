# The parts from which pods and their images are generated. A pod takes one choice from each dimension.
#
# A choice adds to `pod` (the spec), `container`, `config` (the image's) and `layers`; lists are appended. `paths` are files
# for the probe to describe. A choice is omitted if it `excludes` the `tag` of an earlier one. The entries of a layer are
# `directory/`, `file` or `link->target`, optionally followed by a mode and an owner. HOST stands for a directory of the test.
dimensions:
  namespaces:
    default: {}
    host-network: {pod: {hostNetwork: true}, tag: host}
    host-pid-and-ipc: {pod: {hostPID: true, hostIPC: true}, tag: host}
    shared-pid: {pod: {shareProcessNamespace: true}}
    user-namespace: {pod: {hostUsers: false}, tag: userns}
    host-names: {pod: {hostname: own, subdomain: sub, setHostnameAsFQDN: true, hostAliases: [{ip: 192.0.2.1, hostnames: [a, b]}]}}
    sysctls:
      pod:
        securityContext:
          sysctls:
          - {name: net.ipv4.ip_unprivileged_port_start, value: "100"}
          - {name: net/ipv4/ip_local_port_range, value: 2000 3000}
          - {name: net.ipv4.conf.eth0.arp_announce, value: "1"}
          - {name: kernel.shm_rmid_forced, value: "1"}
    own-resolver: {pod: {dnsPolicy: None, dnsConfig: {nameservers: [192.0.2.53], searches: [a.example], options: [{name: edns0}]}}}
  privileges:
    default: {}
    privileged: {container: {securityContext: {privileged: true}}, excludes: userns}
    privileged-with-devices:
      excludes: userns
      container:
        securityContext: {privileged: true}
        volumeMounts: [{name: net, mountPath: /dev/net}, {name: fuse, mountPath: /dev/fuse}]
      pod: {volumes: [{name: net, hostPath: {path: /dev/net}}, {name: fuse, hostPath: {path: /dev/zero}}]}
    restricted:
      container:
        securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}, seccompProfile: {type: RuntimeDefault}}
    capabilities: {container: {securityContext: {capabilities: {add: [NET_ADMIN, sys_time, UNKNOWN], drop: [CHOWN]}}}}
    all-capabilities: {container: {securityContext: {capabilities: {add: [ALL], drop: [SYS_BOOT]}}}, excludes: userns}
    read-only-root: {container: {securityContext: {readOnlyRootFilesystem: true}}}
  user:
    root: {}
    image-name: {config: {User: web}}
    image-name-and-group: {config: {User: "web:disk"}}
    image-numbers: {config: {User: "1234:56"}}
    pod-user: {pod: {securityContext: {runAsUser: 33}}, config: {User: "7:8"}}
    pod-groups: {pod: {securityContext: {runAsUser: 1000, runAsGroup: 2000, fsGroup: 3000, supplementalGroups: [4000, 7]}}}
    group-only: {container: {securityContext: {runAsGroup: 9}}, config: {User: web}}
    passwd-behind-a-link: {config: {User: "33"}, layers: [[etc/passwd->../accounts]]}
  command:
    entrypoint: {config: {Entrypoint: [/probe, a], Cmd: [b]}}
    arguments: {config: {Entrypoint: [/probe], Cmd: [b]}, container: {args: ["", "$(A) $$(A) $(NONE)"], env: [{name: A, value: a}]}}
    command: {config: {Entrypoint: [none], Cmd: [b]}, container: {command: [/probe]}}
    cleared-entrypoint: {config: {Entrypoint: [""], Cmd: [/probe]}}
    in-path: {config: {Cmd: [linked], Env: ["PATH=/none:/bin:/opt"]}, layers: [[opt/linked->../probe]]}
  environment:
    default: {}
    overrides: {config: {Env: [B=image, B=again, C=image, HOSTNAME=image, TERM=image]}, container: {env: [{name: C, value: pod}]}}
    empty-home: {container: {env: [{name: HOME, value: ""}, {name: a.b-c, value: "x=y"}]}}
    references:
      container:
        envFrom: [{configMapRef: {name: settings}, prefix: P_}]
        env: [{name: NS, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}]
      pod: {enableServiceLinks: false}
  terminal:
    none: {}
    stdin: {container: {stdin: true}}
    tty: {container: {stdin: true, tty: true}, tag: tty}
  working-directory:
    default: {}
    new: {config: {WorkingDir: /new/directory}}
    in-a-volume: {container: {workingDir: /out/new/directory}}
    through-a-link: {config: {WorkingDir: /link/new}, layers: [[link->tmp]]}
    with-a-variable: {container: {workingDir: /tmp/$(W), env: [{name: W, value: w}]}}
  resources:
    none: {}
    guaranteed: {container: {resources: {limits: {cpu: 100m, memory: 64Mi}}}}
    burstable: {container: {resources: {requests: {cpu: 1m, memory: 16Mi}, limits: {memory: 100M}}}}
  stop-signal:
    default: {}
    name: {config: {StopSignal: USR1}}
    real-time: {config: {StopSignal: SIGRTMIN+3}}
    real-time-from-the-end: {config: {StopSignal: SIGRTMAX-1}}
  volumes:
    none: {}
    empty-dirs:
      paths: /v /relative
      container:
        volumeMounts:
        - {name: memory, mountPath: /v/disk/memory}
        - {name: disk, mountPath: /v/disk/}
        - {name: disk, mountPath: /v/sub, subPath: a/b, readOnly: true}
        - {name: memory, mountPath: relative}
      pod: {volumes: [{name: disk, emptyDir: {}}, {name: memory, emptyDir: {medium: Memory}}]}
    api-objects:
      paths: /config /secret /etc/passwd.d /var/run/secrets/kubernetes.io
      container:
        volumeMounts:
        - {name: config, mountPath: /config}
        - {name: secret, mountPath: /secret}
        - {name: config, mountPath: /etc/passwd.d/key, subPath: key}
      pod: {volumes: [{name: config, configMap: {name: settings}}, {name: secret, secret: {secretName: settings, defaultMode: 256}}]}
    untidy-paths:
      paths: /items /items/a /items/trailing /keys /parts
      container:
        volumeMounts:
        - {name: items, mountPath: //items/.}
        - {name: keys, mountPath: /keys}
        - {name: items, mountPath: /parts/file, subPath: ./a//b}
        - {name: items, mountPath: /parts/directory, subPath: a/}
        - {name: keys, mountPath: /parts/missing, subPath: missing}
      pod:
        volumes:
        - {name: keys, secret: {secretName: settings, defaultMode: 0, items: []}}
        - name: items
          projected:
            defaultMode: 420
            sources:
            - configMap:
                name: settings
                optional: true
                items:
                - {key: key, path: ./dot, mode: 511}
                - {key: key, path: a//b}
                - {key: .dot, path: a/./..c d}
                - {key: key, path: trailing/slash/}
                - {key: missing, path: missing}
            - secret: {name: missing, optional: true}
            - downwardAPI: {items: [{path: ./.labels, fieldRef: {fieldPath: metadata.labels}}]}
    dangling-links:
      paths: /usr/share/zone /data /run/resolve
      layers: [[etc/localtime->/usr/share/zone/UTC, config->/data/config, etc/resolv.conf->../run/resolve/resolv.conf]]
      container: {volumeMounts: [{name: zone, mountPath: /etc/localtime, subPath: key}, {name: data, mountPath: /config}]}
      pod: {volumes: [{name: zone, configMap: {name: settings}}, {name: data, emptyDir: {}}]}
    linked-run:
      paths: /run
      layers: [[run/, var/, var/run->/run]]
      container: {volumeMounts: [{name: run, mountPath: /run}]}
      pod: {volumes: [{name: run, emptyDir: {}}]}
    over-default-files:
      excludes: userns
      container:
        volumeMounts: [{name: random, mountPath: /dev/random}, {name: shm, mountPath: /dev/shm}, {name: hosts, mountPath: /etc/hosts, subPath: key}]
      pod:
        volumes:
        - {name: random, hostPath: {path: /dev/urandom}}
        - {name: shm, emptyDir: {medium: Memory, sizeLimit: 8Mi}}
        - {name: hosts, configMap: {name: settings}}
    host-paths:
      excludes: userns
      paths: /host
      container: {volumeMounts: [{name: new, mountPath: /host/new}, {name: file, mountPath: /host/file, readOnly: true}]}
      pod: {volumes: [{name: new, hostPath: {path: HOST/new}}, {name: file, hostPath: {path: HOST/file, type: FileOrCreate}}]}
    host-dev:
      # runc cannot create /dev/console in the host's directory.
      excludes: [userns, tty]
      container: {volumeMounts: [{name: host-dev, mountPath: /dev}]}
      pod: {volumes: [{name: host-dev, hostPath: {path: /dev}}]}
    host-kernel-files:
      excludes: userns
      container:
        volumeMounts:
        - {name: cgroups, mountPath: /sys/fs/cgroup, readOnly: true}
        - {name: meminfo, mountPath: /proc/meminfo, subPath: key}
        - {name: meminfo, mountPath: /dev/stdin, subPath: key}
      pod: {volumes: [{name: cgroups, hostPath: {path: /sys/fs/cgroup}}, {name: meminfo, configMap: {name: settings}}]}
    other-termination-log: {container: {terminationMessagePath: /tmp/end}, paths: /tmp/end}
    no-token: {pod: {automountServiceAccountToken: false}}
  image:
    plain: {}
    volumes:
      paths: /srv /cache /relative-volume
      layers: [["srv/ 2775 33", "srv/file 640 33", "srv/inner/ 700 34", srv/link->file]]
      config: {Volumes: {/srv: {}, /srv/inner/: {}, /cache: {}, relative-volume: {}, /out: {}}}
    volume-behind-a-link: {paths: /target, layers: [[target/, target/file, linked-volume->target]], config: {Volumes: {/linked-volume: {}}}}
    whiteouts:
      paths: /w
      layers: [[w/, w/gone, w/kept, w/opaque/, w/opaque/old, w/replaced/, w/replaced/old], [w/.wh.gone, w/opaque/.wh..wh..opq, w/opaque/new, w/replaced]]
    implied-parents: {paths: /p, layers: [["p/ 750 33", "p/q/ 1777 34"], ["p/q/r/setuid 4755 33"]]}
    old-directory-entry: {paths: /old, layers: [["old:old/ 750 33", old/file]]}
    without-kernel-directories: {layers: [[.wh.dev, .wh.proc, .wh.sys, .wh.root]]}

# Containers that cannot start, and what rk's message must contain.
errors:
  missing-program: {config: {Cmd: [missing]}, message: '"missing": executable file not found'}
  unknown-user: {config: {Cmd: [/probe], User: ghost}, message: ghost}
  file-over-directory:
    config: {Cmd: [/probe]}
    container: {volumeMounts: [{name: config, mountPath: /tmp, subPath: key}]}
    pod: {volumes: [{name: config, configMap: {name: settings}}]}
    message: "/tmp: the volume is a file"
  volume-in-proc:
    config: {Cmd: [/probe]}
    layers: [[out->/proc/sys/kernel]]
    message: /out, which leads to /proc/sys/kernel
  volume-over-root: {config: {Cmd: [/probe]}, layers: [[out->/]], message: "/out, which leads to /:"}
  proc-is-a-link: {config: {Cmd: [/probe]}, layers: [[proc->tmp]], message: /proc must be a directory}
  working-directory-is-a-file: {config: {Cmd: [/probe], WorkingDir: /etc/group}, message: /etc/group as the working directory}
  mount-point-in-sysfs:
    config: {Cmd: [/probe]}
    container: {volumeMounts: [{name: out, mountPath: /sys/missing}]}
    message: cannot mount /sys/missing
