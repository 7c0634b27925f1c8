services:
  prometheus:
    image: ${IMAGES}:prometheus${RELEASE:-}
    restart: unless-stopped
    command: --config.file=/etc/prometheus/prometheus.yml --storage.tsdb.path=/prometheus ${MISTAKE:-}
    ports: ["80:9090"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml
      - data:/prometheus
    ulimits: {nofile: 8192}
    deploy: {resources: {limits: {memory: 1G}}}
    healthcheck:
      test: curl -fsS localhost:9090/-/ready
      interval: 10s
      start_period: 1m
  exporter:
    image: ${IMAGES}:exporter
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    expose: [9100]
volumes:
  data: {}
