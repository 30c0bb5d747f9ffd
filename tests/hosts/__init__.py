"""The systemd unit and the image on a real kernel: a Debian guest under qemu."""
