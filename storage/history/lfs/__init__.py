"""The worker jobs that find LFS pointers and locked files in new commits."""
