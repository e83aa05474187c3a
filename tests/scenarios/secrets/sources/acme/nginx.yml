# Adapts examples/acme-nginx.yml to one node, and to the image that tests/identity/install builds.
# The tests can't pull images, and virtual IPs and the routing mesh need a kernel with IPVS.
version: "3.8"

services:
  proxy:
    image: debian-servers:1
    command: ["nginx", "-g", "daemon off;"]
    ports:
      - {published: 80, target: 80, mode: host}
      - {published: 443, target: 443, mode: host}
    healthcheck: {interval: 1s}
    deploy: {endpoint_mode: dnsrr, replicas: 1}
