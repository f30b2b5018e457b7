shutdown_port: 3078
