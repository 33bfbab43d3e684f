"""The commands of the group scans."""
