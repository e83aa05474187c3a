# Adapts examples/portainer.yml to the tests, which can't pull images. Virtual IPs need a kernel
# with IPVS, and the engines in the tests don't keep their volumes in /var/lib/docker.
version: "3.8"

x-stand-in: &stand-in
  image: bb:1
  entrypoint: ["sh", "-c", "exec busybox httpd -f -p 9001 -h /etc"]
  stop_signal: KILL
  deploy: {endpoint_mode: dnsrr}

services:
  agent:
    <<: *stand-in
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock
      - volumes:/var/lib/docker/volumes
  server: *stand-in

volumes:
  volumes:
