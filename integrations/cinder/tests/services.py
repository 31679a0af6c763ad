"""Cinder's API, scheduler, volume and backup services. They share this process, because the transport fake:// is in memory."""

from cinder import monkey_patch


def serve():
    # Cinder's modules need these two steps before they are imported.
    monkey_patch.patch()
    from cinder import objects

    objects.register_all()
    import eventlet.wsgi
    import os_brick
    from cinder import service
    from cinder.wsgi import wsgi

    application = wsgi.initialize_application()
    os_brick.setup(wsgi.CONF)
    service.Service.create(binary="cinder-scheduler").start()
    for backend in wsgi.CONF.enabled_backends:
        service.Service.create(binary="cinder-volume", host=f"{wsgi.CONF.host}@{backend}", service_name=backend).start()
    service.Service.create(binary="cinder-backup", service_name="backup", process_number=1).start()
    eventlet.wsgi.server(eventlet.listen(("127.0.0.1", 8776)), application, log_output=False)


serve()
