ansible:
  env:
    LAB_NAME: molecule-storage-broker
    LAB_HOSTS: broker12:bookworm broker13:trixie
    LAB_MIRROR: gcc,libc6-dev,libssl-dev,make # the host of the other Debian release compiles the services' library
