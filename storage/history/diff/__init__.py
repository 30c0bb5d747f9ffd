"""Compares trees and files: changed paths, renames and patches."""
