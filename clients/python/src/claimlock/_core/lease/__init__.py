"""What the application sees of the loss of a lease."""
