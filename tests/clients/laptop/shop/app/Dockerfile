FROM tools
COPY . /www
STOPSIGNAL SIGKILL
CMD ["httpd", "-f", "-h", "/www"]
